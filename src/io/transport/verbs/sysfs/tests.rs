use tempfile::TempDir;

use super::*;

const V4: &str = "0000:0000:0000:0000:0000:ffff:0a4d:0101";
const VLAN: &str = "0000:0000:0000:0000:0000:ffff:0a4d:0701";
const LINK: &str = "fe80:0000:0000:0000:5054:00ff:fe12:3456";
const V6: &str = "2001:0db8:0000:0000:0000:0000:0000:0001";
const NONE: &str = "0000:0000:0000:0000:0000:0000:0000:0000";

fn write(dir: &TempDir, path: &str, text: &str) {
    let path = dir.path().join(DEVICES).join(path);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, format!("{text}\n")).unwrap();
}

fn device(dir: &TempDir, name: &str, state: &str, layer: &str, gids: &[(&str, &str)]) {
    write(dir, &format!("{name}/ports/1/state"), state);
    write(dir, &format!("{name}/ports/1/link_layer"), layer);
    for (index, (kind, gid)) in gids.iter().enumerate() {
        write(dir, &format!("{name}/ports/1/gid_attrs/types/{index}"), kind);
        write(dir, &format!("{name}/ports/1/gids/{index}"), gid);
    }
}

fn named(device: &str) -> VerbsConfig {
    VerbsConfig { device: Some(device.to_owned()), ..VerbsConfig::default() }
}

#[test]
fn the_address_is_chosen_by_type_and_reach_before_index() {
    let dir = TempDir::new().unwrap();
    let gids = [
        ("IB/RoCE v1", LINK),
        ("RoCE v2", LINK),
        ("IB/RoCE v1", V4),
        ("RoCE v2", V6),
        ("RoCE v2", NONE),
        ("RoCE v2", V4),
    ];
    device(&dir, "mlx5_0", "4: ACTIVE", "Ethernet", &gids);
    let chosen = choose(dir.path(), &VerbsConfig::default()).unwrap();
    assert_eq!((chosen.port.device.as_str(), chosen.port.number, chosen.gid_index), ("mlx5_0", 1, 5));
    assert!(is_ipv4(&chosen.gid));
    let at = |index| choose(dir.path(), &VerbsConfig { gid_index: Some(index), ..VerbsConfig::default() });
    assert_eq!(at(1).unwrap().gid_index, 1);
    for unfit in [0, 2, 4, 9] {
        let error = at(unfit).unwrap_err().to_string();
        assert!(error.contains(&format!("no usable address at index {unfit}, found: IB/RoCE v1 at 0")), "{error}");
    }
}

#[test]
fn an_address_is_found_again_after_its_index_changes() {
    let dir = TempDir::new().unwrap();
    device(&dir, "mlx5_0", "4: ACTIVE", "Ethernet", &[("RoCE v2", LINK), ("RoCE v2", V4)]);
    let chosen = choose(dir.path(), &VerbsConfig::default()).unwrap();
    let now = || chosen.port.address_now(None).map(|address| (address.gid_index, is_ipv4(&address.gid)));
    assert_eq!(now(), Ok((1, true)));
    // The kernel reports no type for an empty entry.
    let gone = dir.path().join(DEVICES).join("mlx5_0/ports/1/gid_attrs/types/1");
    fs::remove_file(&gone).unwrap();
    write(&dir, "mlx5_0/ports/1/gids/1", NONE);
    assert_eq!(now(), Ok((0, false)));
    write(&dir, "mlx5_0/ports/1/gid_attrs/types/2", "RoCE v2");
    write(&dir, "mlx5_0/ports/1/gids/2", V4);
    assert_eq!(now(), Ok((2, true)));
    let error = chosen.port.address_now(Some(1)).unwrap_err();
    assert!(error.to_string().contains("no usable address at index 1"), "{error}");
}

#[test]
fn infiniband_needs_no_gid_type_and_indexes_sort_numerically() {
    let dir = TempDir::new().unwrap();
    let mut gids = vec![("", NONE); 9];
    gids.extend([("IB/RoCE v1", LINK), ("IB/RoCE v1", LINK)]);
    device(&dir, "mlx5_1", "4: ACTIVE", "InfiniBand", &gids);
    assert_eq!(choose(dir.path(), &VerbsConfig::default()).unwrap().gid_index, 9);
}

#[test]
fn the_first_usable_port_is_chosen_and_errors_give_the_cause() {
    let dir = TempDir::new().unwrap();
    assert_eq!(choose(dir.path(), &VerbsConfig::default()), Err(NoPort::NoDevice));
    device(&dir, "a", "1: DOWN", "Ethernet", &[("RoCE v2", V4)]);
    let error = choose(dir.path(), &VerbsConfig::default()).unwrap_err().to_string();
    assert!(error.starts_with("port 1 of a is in the state 1: DOWN, not ACTIVE; bring"), "{error}");
    device(&dir, "b", "4: ACTIVE", "Ethernet", &[("IB/RoCE v1", V4)]);
    let error = choose(dir.path(), &named("b")).unwrap_err().to_string();
    let expected = "port 1 of b (Ethernet) has no address of the type RoCE v2, found: IB/RoCE v1 at 0; give";
    assert!(error.starts_with(expected), "{error}");
    let error = choose(dir.path(), &VerbsConfig::default()).unwrap_err().to_string();
    assert!(error.starts_with("no RDMA port can be used: port 1 of a is in") && error.contains("; port 1 of b"));
    device(&dir, "c", "4: ACTIVE", "Ethernet", &[("RoCE v2", V4)]);
    assert_eq!(choose(dir.path(), &VerbsConfig::default()).unwrap().port.device, "c");
    let error = choose(dir.path(), &named("d")).unwrap_err().to_string();
    assert_eq!(error, "there is no RDMA device d; available: a port 1, b port 1, c port 1");
    let second = VerbsConfig { port: Some(2), ..named("c") };
    assert!(choose(dir.path(), &second).unwrap_err().to_string().contains("device c with a port 2;"));
}

#[test]
fn error_counters_are_read_from_both_directories() {
    let dir = TempDir::new().unwrap();
    device(&dir, "rxe0", "4: ACTIVE", "Ethernet", &[("RoCE v2", V4)]);
    write(&dir, "rxe0/ports/1/hw_counters/retry_exceeded_err", "7");
    write(&dir, "rxe0/ports/1/hw_counters/sent_pkts", "900");
    write(&dir, "rxe0/ports/1/counters/link_downed", "2");
    write(&dir, "rxe0/ports/1/counters/symbol_error", "N/A (no PMA)");
    let port = ports(dir.path()).remove(0);
    assert_eq!(port.errors(), [("link_downed", 2), ("retry_exceeded_err", 7)]);
    assert_eq!(port.state_now(), "4: ACTIVE");
    fs::remove_dir_all(dir.path().join(DEVICES)).unwrap();
    assert_eq!(port.state_now(), "gone");
}

#[test]
fn management_ports_and_efa_are_not_chosen() {
    let dir = TempDir::new().unwrap();
    device(&dir, "a", "4: ACTIVE", "Unknown", &[("IB/RoCE v1", LINK)]);
    let error = choose(dir.path(), &VerbsConfig::default()).unwrap_err().to_string();
    assert!(error.contains("a has no reliable connections"), "{error}");
    for name in ["b", "c"] {
        device(&dir, name, "4: ACTIVE", "InfiniBand", &[("IB/RoCE v1", LINK)]);
    }
    write(&dir, "b/board_id", MANAGEMENT_BOARDS[0]);
    assert_eq!(choose(dir.path(), &VerbsConfig::default()).unwrap().port.device, "c");
}

#[test]
fn a_rail_prefers_the_port_that_has_its_address() {
    let dir = TempDir::new().unwrap();
    device(&dir, "a", "4: ACTIVE", "Ethernet", &[("RoCE v2", V6)]);
    device(&dir, "b", "4: ACTIVE", "Ethernet", &[("RoCE v2", V4)]);
    let device = |config, address: &str| at_address(dir.path(), config, address.parse().unwrap()).device;
    assert_eq!(device(VerbsConfig::default(), "10.77.1.1").as_deref(), Some("b"));
    assert_eq!(device(named("a"), "10.77.1.1").as_deref(), Some("a"));
    assert_eq!(device(VerbsConfig::default(), "127.0.0.1"), None);
}

#[test]
fn the_gid_is_that_of_the_rails_address_unless_an_index_is_configured() {
    let dir = TempDir::new().unwrap();
    let gids = [("RoCE v2", LINK), ("RoCE v2", V4), ("IB/RoCE v1", VLAN), ("RoCE v2", VLAN), ("RoCE v2", V6)];
    device(&dir, "a", "4: ACTIVE", "Ethernet", &gids);
    let index = |gid_index, address: &str| {
        let config = VerbsConfig { gid_index, ..named("a") };
        choose_for(dir.path(), &config, Some(address.parse().unwrap())).unwrap().gid_index
    };
    assert_eq!(index(None, "10.77.7.1"), 3);
    assert_eq!(index(None, "2001:db8::1"), 4);
    assert_eq!(index(Some(1), "10.77.7.1"), 1);
    for elsewhere in ["192.0.2.1", "127.0.0.1", "0.0.0.0", "::"] {
        assert_eq!(index(None, elsewhere), 1, "{elsewhere}");
    }
}

#[test]
fn the_rails_address_is_used_once_the_port_has_it() {
    let dir = TempDir::new().unwrap();
    device(&dir, "a", "4: ACTIVE", "Ethernet", &[("RoCE v2", V4)]);
    let port = ports(dir.path()).remove(0);
    let index = || port.select_address(GidSelector::Address("10.77.7.1".parse().unwrap())).unwrap().gid_index;
    assert_eq!(index(), 0);
    device(&dir, "a", "4: ACTIVE", "Ethernet", &[("RoCE v2", V4), ("RoCE v2", VLAN)]);
    assert_eq!(index(), 1);
}

#[test]
fn the_partition_is_the_first_with_full_membership() {
    for (keys, expected) in
        [(["0xffff", "0x8001", "0x0000"], 0), (["0x7fff", "0x8000", "0x8012"], 2), (["0x7fff"; 3], 0)]
    {
        let dir = TempDir::new().unwrap();
        device(&dir, "a", "4: ACTIVE", "InfiniBand", &[]);
        keys.iter().enumerate().for_each(|(index, key)| write(&dir, &format!("a/ports/1/pkeys/{index}"), key));
        assert_eq!(ports(dir.path())[0].partition_index(), expected, "{keys:?}");
    }
}
