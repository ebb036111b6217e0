//! Fuzzes HTTP API bodies, and members' reports to the console.

use seam_findings::{Book, OrderLine, OrderRequest, Overview, Report, Taken};
use seam_io::transport::mock::Faults;
use seam_types::api::{CapacityReport, RouteRequest, SampleReport, TransferRequest};
use seam_types::core::{Mono, Now};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The first byte selects the body type; the rest is the body.
pub fn run(data: &[u8]) {
    let Some((choice, body)) = data.split_first() else { return };
    match choice % 7 {
        0 => read::<RouteRequest>(body),
        1 => read::<TransferRequest>(body),
        2 => read::<Vec<SampleReport>>(body),
        3 => read::<CapacityReport>(body),
        5 => accepted(body).iter().for_each(order),
        6 => serde_json::from_slice(body).into_iter().for_each(overview),
        _ => {
            if let Some(faults) = accepted::<Faults>(body) {
                let _ = faults.validate();
            }
        }
    }
}

/// An accepted order can be ended by the `end` request in its listing.
fn order(request: &OrderRequest) {
    let (by, now) = ("g0".parse().expect("a name"), Now { mono: Mono(0), wall_ms: 1 });
    let mut book = Book::default();
    let Ok(order) = request.order(&by, now, Some(60_000), &book) else { return };
    assert_eq!(book.take(now.mono, &order, order.for_ms), Taken::New);
    if let Some(end) = OrderLine::of(&order, now.wall_ms, order.for_ms).end {
        assert!(end.order(&by, now, None, &book).expect("its end is an order").covers(&order));
    }
}

/// Any report from two members yields an overview.
fn overview(report: Report) {
    let member = |node: &str| {
        let roles = ["prefill", "decode"];
        let line = serde_json::json!({"node": node, "generation": 1, "state": "alive", "mesh_addr": "", "roles": roles, "draining": false});
        (serde_json::from_value(line).expect("a member"), Some(report.clone()))
    };
    let by = ("d0".parse().expect("a name"), 1_800_000_000_000);
    let members = ["d0", "d1"].map(member).into();
    assert!(!Overview::of(by, members, Default::default(), Vec::new(), Vec::new()).headline.is_empty());
}

fn read<T: Serialize + DeserializeOwned>(body: &[u8]) {
    let _ = accepted::<T>(body);
}

/// An accepted body survives a serialisation round trip.
fn accepted<T: Serialize + DeserializeOwned>(body: &[u8]) -> Option<T> {
    let value: T = serde_json::from_slice(body).ok()?;
    let written = serde_json::to_string(&value).expect("what was read can be written");
    let again: T = serde_json::from_str(&written).expect("what was written can be read");
    assert_eq!(serde_json::to_string(&again).expect("and written again"), written);
    Some(value)
}

pub fn seeds() -> Vec<Vec<u8>> {
    let bodies: [&[u8]; 8] = [
        br#"{"workload":"interactive","kv_bytes":1048576,"request_id":"r-1","model":"m","source":"p0","exclude":["d0"],"transfer_budget_ms":500,"dry_run":true}"#,
        br#"{"lease":"d0.7.3","blocks":[{"offset":0,"bytes":65536},{"offset":131072,"bytes":1}]}"#,
        br#"[{"destination":"d0","duration_ms":3.5,"bytes":1024,"outcome":"ok"},{"source":"p0","destination":"d1","rail":"rail0","duration_ms":9e3,"bytes":0,"inflight_bytes":7,"outcome":"timeout","request_id":"r"}]"#,
        br#"{"active_sessions":3,"max_sessions":8,"kv_bytes_free":1073741824,"token_time_ms":12.5,"adopted":["d0.7.3"],"as_of":1800000000000}"#,
        br#"{"mode":"jitter","base_ms":7.0,"bandwidth_gbps":1.0,"seed":4,"peers":["d0"]}"#,
        br#"{"workload":"batch","kv_bytes":1}"#,
        br#"{"action":"take_out","path":"p0>d1/r0/quic","ttl":"1h","reason":"new optics"}"#,
        br#"{"now_ms":5,"sessions":[1,2],"cells":[{"to":"d1","state":"degraded_usable","since_ms":3,"blame":"destination","gbps":1.0}],"traffic":{"requests":9,"failed":4},"refusal":{"id":"d0.1.1","class":"batch","goes_on":true,"hosts":[["d1","rejected_stale"]]},"history":[{"ts":1,"node":"d0","kind":"start","text":"t"}]}"#,
    ];
    bodies.iter().zip([0, 1, 2, 3, 4, 0, 5, 6]).flat_map(|(body, choice)| crate::chosen(choice, &[body])).collect()
}
