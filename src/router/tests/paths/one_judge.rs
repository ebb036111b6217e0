//! A gateway, an agent and the replay of a trace give the same verdict on the same stall.

use seam_cores::health::{self, Handover, HealthCore};
use seam_cores::lateness::Size;
use seam_types::core::{Core, Now};
use seam_types::model::{PathId, PathSpec, Profile};

use super::cluster::{Cluster, HEALTHY, Network};
use super::*;
use crate::recorded::{Rank, Recorded, RecordedPaths, Route};

const DECODES: [&str; 3] = ["d0", "d1", "d2"];
const HEALTHY_S: u64 = 40;
const FAULTY_S: u64 = 30;

/// The start, the decode engine and the duration of each transfer, at four transfers a second.
fn transfers(fault: Network) -> Vec<(u64, usize, u64)> {
    let mut all = Vec::new();
    for number in 0..4 * (HEALTHY_S + FAULTY_S) {
        let network = if number < 4 * HEALTHY_S { HEALTHY } else { fault };
        let decode = number as usize % DECODES.len();
        all.push((250 * number, decode, network("p0", DECODES[decode], number / 3).unwrap()));
    }
    all
}

fn gray_in_gateway(fault: Network) -> Vec<&'static str> {
    let mut cluster = Cluster::new(&["p0", "d0", "d1", "d2"], 1);
    cluster.run(HEALTHY_S, HEALTHY);
    let findings = cluster.run(FAULTY_S, fault).pop().unwrap();
    Vec::from_iter(DECODES.into_iter().filter(|decode| findings.contains(decode)))
}

fn gray_in_agent(fault: Network) -> Vec<&'static str> {
    let paths: [PathId; 3] = DECODES.map(|decode| format!("p0>{decode}/r0/mock").parse().unwrap());
    let mut core = HealthCore::default();
    let out = &mut Vec::new();
    let settings = health::Settings { profile: Profile::Mesh, ..health::Settings::default() };
    core.step(Now::default(), health::Input::Configure(settings), out);
    for id in paths.clone() {
        let spec = PathSpec { id, address: "127.0.0.1:1".into(), bandwidth_gbps: 100.0 };
        core.step(Now::default(), health::Input::PathUp(spec), out);
    }
    for (began_ms, decode, ms) in transfers(fault) {
        let bytes = TOKENS << 17;
        let handover = Handover { least_ms: ms as f64, most_ms: ms as f64, bytes, new_bytes: bytes, beside_bytes: 0 };
        let now = Now { mono: Mono(0).plus_ms(began_ms + ms), ..Now::default() };
        core.step(now, health::Input::Handover { path: paths[decode].clone(), handover }, out);
    }
    let states = DECODES.into_iter().zip(core.paths());
    states.filter(|(_, (_, health))| health.state.is_degraded()).map(|(decode, _)| decode).collect()
}

fn gray_in_trace(fault: Network) -> Vec<&'static str> {
    let mut paths = RecordedPaths::default();
    let [from, to @ ..] = ["p0", "d0", "d1", "d2"].map(|name| Rank { worker: paths.add_worker(name.into()), rank: 0 });
    let routes = to.map(|to| Route { model: 0, from, to });
    for (began_ms, decode, ms) in transfers(fault) {
        paths.add(&Recorded {
            route: routes[decode],
            began_ms: began_ms as f64,
            size: Size { tokens: TOKENS, beside_tokens: 0 },
            new_tokens: TOKENS,
            took_ms: ms as f64,
            is_lost: false,
            steps_ms: 0.0,
            waited_ms: Some(0.0),
        });
    }
    paths.judge();
    let states = DECODES.into_iter().zip(routes);
    states.filter(|(_, route)| paths.state(*route).is_degraded()).map(|(decode, _)| decode).collect()
}

#[test]
fn the_same_stall_gives_the_same_verdict_in_a_gateway_an_agent_and_a_trace() {
    let cases: [(Network, &[&str], &str); 4] = [
        (HEALTHY, &[], "no stall"),
        (|_, to, _| Some(USUAL_MS + if to == "d1" { 50 } else { 0 }), &["d1"], "a brief stall"),
        (|_, to, count| Some(USUAL_MS + if to == "d1" && count % 100 == 60 { 50 } else { 0 }), &[], "one brief stall"),
        (|_, to, _| Some(USUAL_MS + if to == "d1" { 900 } else { 0 }), &["d1"], "a long stall"),
    ];
    for (fault, expected, case) in cases {
        assert_eq!([gray_in_gateway(fault), gray_in_agent(fault), gray_in_trace(fault)], [expected; 3], "{case}");
    }
}
