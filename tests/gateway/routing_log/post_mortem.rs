//! Missed targets and a dead engine, as a running gateway shows them, and as its journal does later.

use std::time::Duration;

use seam_router::EngineRole::Both;
use serde_json::json;
use tempfile::TempDir;

use super::{lines, seamctl, setting};
use crate::direct::aggregated;
use crate::engines::{Engines, Options};
use crate::mesh::{Host, plain, with};
use crate::repair::seamctl as live;

const MISSED: &str = "chat missed its targets in 5 of 5 requests";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_journal_tells_what_the_running_gateway_has_told() {
    let journal = TempDir::new().unwrap();
    let engines = Engines::default();
    let options = Options { prefill_time: Duration::from_millis(100), ..aggregated() };
    let [first, second] = [(); 2].map(|()| engines.start(options.clone()));
    let classes = "policy.workloads=[{name='chat', ttft_target='1ms'}, {name='voice', ttft_target='1h'}]";
    let gateway = Host::direct(&[(&first, Both), (&second, Both)], &[&setting(&journal), classes]).await;
    gateway.await_checks().await;
    for (number, class) in ["chat", "voice"].repeat(5).into_iter().enumerate() {
        let id = format!("request-{number}");
        let body = with(plain(number), &json!({"stream": true}));
        assert_eq!(gateway.ask_with(&[("x-seam-workload", class), ("x-request-id", &id)], &body).await.status, 200);
    }
    gateway.shows(r#"seam_gateway_targets_total{workload="voice",target="ttft",result="met"} 5"#).await;
    gateway.shows(r#"seam_gateway_targets_total{workload="chat",target="ttft",result="missed"} 5"#).await;
    for command in ["status", "status --all"] {
        let status = live(&gateway, command).await;
        assert!(status.contains(MISSED) && !status.contains("all well"), "{status}");
        assert!(status.contains(" 0 % of 5, below target") && status.contains(" 100 % of 5 "), "{status}");
    }
    assert!(live(&gateway, "status").await.contains("One recent miss of chat is the request request-"));
    let explained = live(&gateway, "explain request-0").await;
    let times = explained.lines().find(|line| line.contains("it missed its ttft_target because of")).unwrap();
    let drained = gateway.engines().await.into_iter().find(|it| it.url == first.url()).unwrap();
    live(&gateway, &format!("drain {} --reason cables", drained.name)).await;
    second.kill().await;
    gateway.shows(r#"seam_gateway_engines{state="dead"} 1"#).await;
    gateway.ends().await;

    let (status, report, _) = seamctl(journal.path(), "replay");
    assert!(status == 0 && report.starts_with("What happened from "), "{report}");
    for expected in [MISSED, "cables", " was dead for ", " 0 % of 5", " 100 % of 5"] {
        assert_eq!(report.matches(expected).count(), 1, "{expected}: {report}");
    }
    assert!(report.contains(" was the request request-") && report.contains(". For fewer misses, "), "{report}");
    assert!(!report.contains("steps") && seamctl(journal.path(), "replay --verbose").1.contains("steps"));
    assert!(seamctl(journal.path(), "replay --explain request-0").1.contains(times));

    let incidents = lines(journal.path(), "replay --json").remove(0)["report"]["incidents"].take();
    let outage = incidents.as_array().unwrap().iter().find(|it| it["kind"] == "outage").unwrap();
    let later = lines(journal.path(), &format!("replay --json --from {}", outage["from_ms"])).remove(0);
    assert_eq!(later["report"]["classes"], json!({}));
    let (status, _, error) = seamctl(journal.path(), "replay --to 1000");
    assert!(status == 2 && error.contains("they cover "), "{error}");

    let picture = journal.path().join("timeline.svg");
    assert_eq!(seamctl(journal.path(), &format!("timeline --out {}", picture.display())).0, 0);
    let picture = std::fs::read_to_string(picture).unwrap();
    assert!(picture.contains(" was dead") && picture.contains(MISSED));
}
