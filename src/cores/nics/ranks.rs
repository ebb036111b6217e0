//! Ties a host's faulty NICs to the ranks of its engines. Gateways get the result with each engine's status.

use seam_engines::NicFault;

use super::Nic;

/// The maximum number of faults in one engine status.
const MAX_FAULTS: usize = 32;
/// The maximum number of ports that are named for one rank. A longer list would not tell an operator where to look.
const MAX_NAMES: usize = 4;

/// What is known about the ports that an engine uses.
#[derive(Clone, Copy)]
pub struct EngineLayout<'a> {
    /// The engine's `nics`, which are divided evenly among its ranks, in order. Empty if that key is not set.
    pub listed: &'a [String],
    /// The number of its data-parallel ranks; at least 1.
    pub ranks: usize,
    /// The host has no other engine, so all of its GPUs belong to this engine.
    pub is_only_engine: bool,
}

/// The faults of the ports that an engine uses, or may use.
pub fn faults(nics: &[Nic], engine: EngineLayout<'_>) -> Vec<NicFault> {
    let fault = |nic: &Nic| {
        let text = format!("{} {}", nic.name, nic.fault.as_ref()?);
        let ranks = of_port(nic, nics, engine);
        (!ranks.is_empty()).then(|| NicFault { text, is_down: nic.bandwidth_ratio == Some(0.0), ranks })
    };
    nics.iter().filter_map(fault).take(MAX_FAULTS).collect()
}

/// Returns, for each rank, the names of the ports that it uses. A port is left out if its use is only a guess. The
/// result is empty if no rank has a port to name.
pub fn names(nics: &[Nic], engine: EngineLayout<'_>) -> Vec<String> {
    let is_known = |nic: &&Nic| !engine.listed.is_empty() || nic.carries_kv == Some(true) || !nic.gpus.is_empty();
    let ports = Vec::from_iter(nics.iter().filter(is_known).map(|nic| (nic.name.as_str(), of_port(nic, nics, engine))));
    let of_rank = |rank: u16| {
        let own = Vec::from_iter(ports.iter().filter(|(_, ranks)| ranks.contains(&rank)).map(|(name, _)| *name));
        if own.len() <= MAX_NAMES { own.join(", ") } else { String::new() }
    };
    let names = Vec::from_iter((0..).take(engine.ranks).map(of_rank));
    if names.iter().all(String::is_empty) { Vec::new() } else { names }
}

/// The ranks of an engine that use a port, or may use it.
pub fn of_port(nic: &Nic, all: &[Nic], engine: EngineLayout<'_>) -> Vec<u16> {
    let ordinals = all.iter().flat_map(|nic| &nic.gpu_ordinals).max().map_or(0, |last| usize::from(*last) + 1);
    (0..).take(engine.ranks).filter(|rank| uses(engine, *rank, nic, all, ordinals)).collect()
}

/// Whether `rank` uses `nic`, or may use it. `ordinals` is the number of GPUs that ranks can select, or 0 if their
/// order is not known.
fn uses(engine: EngineLayout<'_>, rank: u16, nic: &Nic, all: &[Nic], ordinals: usize) -> bool {
    let EngineLayout { listed, ranks, is_only_engine } = engine;
    if !listed.is_empty() {
        let first = usize::from(rank) * listed.len() / ranks;
        let end = ((usize::from(rank) + 1) * listed.len()).div_ceil(ranks);
        return listed.get(first..end).is_some_and(|own| own.contains(&nic.name));
    }
    if all.iter().all(|nic| nic.gpus.is_empty()) {
        return nic.may_carry_kv(all);
    }
    match nic.carries_kv {
        Some(false) => false,
        Some(true) if nic.gpus.is_empty() => true,
        // Assume that rank N uses GPU N only if there are as many ranks as GPUs. With fewer ranks than GPUs, sysfs does
        // not show which GPUs a rank has.
        _ if is_only_engine && ordinals == ranks => nic.gpu_ordinals.contains(&rank),
        _ => !nic.gpus.is_empty(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Four RDMA ports `a` to `d`, and the network device `eth`.
    fn host(faulty: &str, gpus: [&[u16]; 5]) -> Vec<Nic> {
        let nic = |(name, gpus): (&str, &[u16])| Nic {
            name: name.to_owned(),
            rdma_layer: (name != "eth").then(|| "InfiniBand".to_owned()),
            fault: (name == faulty).then(|| "flaps".to_owned()),
            gpus: gpus.to_vec(),
            gpu_ordinals: gpus.to_vec(),
            ..Nic::default()
        };
        ["a", "b", "c", "d", "eth"].into_iter().zip(gpus).map(nic).collect()
    }

    fn affected(nics: &[Nic], listed: &str, ranks: usize, is_only_engine: bool) -> Vec<u16> {
        let listed: Vec<String> = listed.split_whitespace().map(str::to_owned).collect();
        let found = faults(nics, EngineLayout { listed: &listed, ranks, is_only_engine });
        found.into_iter().flat_map(|fault| fault.ranks).collect()
    }

    #[test]
    fn a_rank_names_only_the_ports_that_it_is_known_to_use() {
        let layout = EngineLayout { listed: &[], ranks: 2, is_only_engine: true };
        assert_eq!(names(&host("", [&[0], &[1], &[1], &[], &[]]), layout), ["a", "b, c"]);
        let mut nics = host("", [&[]; 5]);
        assert_eq!(names(&nics, layout), [""; 0]);
        assert_eq!(names(&nics, EngineLayout { listed: &["d".into(), "a".into()], ..layout }), ["d", "a"]);
        nics[4].carries_kv = Some(true);
        assert_eq!(names(&nics, layout), ["eth", "eth"]);
    }

    #[test]
    fn listed_ports_are_divided_evenly_among_the_ranks() {
        let nics = host("c", [&[]; 5]);
        for (listed, ranks, expected) in [
            ("a b c d", 4, &[2][..]),
            ("a b c d", 2, &[1]),
            ("a b c d", 1, &[0]),
            ("a b c d", 8, &[4, 5]),
            ("a c d", 2, &[0, 1]),
            ("c a c a", 4, &[0, 2]),
            ("a b", 2, &[]),
        ] {
            assert_eq!(affected(&nics, listed, ranks, true), expected, "{listed} for {ranks} ranks");
        }
    }

    #[test]
    fn the_pcie_tree_ties_ranks_only_if_each_has_one_of_the_hosts_gpus() {
        let gpus: [&[u16]; 5] = [&[0], &[1, 2], &[3], &[], &[]];
        assert_eq!(affected(&host("b", gpus), "", 4, true), [1, 2]);
        assert_eq!(affected(&host("b", gpus), "", 4, false), [0, 1, 2, 3]);
        assert_eq!(affected(&host("b", gpus), "", 2, true), [0, 1]);
        assert_eq!(affected(&host("d", gpus), "", 2, true), [0; 0], "no GPU is near it");
    }

    #[test]
    fn what_is_known_to_carry_the_kv_overrules_the_guess() {
        for gpus in [[&[][..]; 5], [&[0], &[1], &[], &[], &[]]] {
            for (faulty, expected) in [("eth", &[0, 1][..]), ("a", &[])] {
                let mut nics = host(faulty, gpus);
                nics.iter_mut().for_each(|nic| nic.carries_kv = Some(nic.name == "eth"));
                assert_eq!(affected(&nics, "", 2, true), expected, "{faulty}");
            }
        }
    }

    #[test]
    fn without_ties_every_rank_is_affected_but_not_by_a_management_port() {
        assert_eq!(affected(&host("a", [&[]; 5]), "", 2, true), [0, 1]);
        assert_eq!(affected(&host("eth", [&[]; 5]), "", 2, true), [0; 0]);
        assert_eq!(affected(&host("eth", [&[]; 5])[4..], "", 2, true), [0, 1], "the host's only port");
    }
}
