//! Engines that get both legs at once: SGLang, and vLLM with Mooncake.

mod engine;

use seam::api::Status;
use serde_json::json;

use crate::common::until;
use crate::mesh::{Host, Mesh, PLAIN, end, long, plain, with};
use engine::{Engine, Fault, MAX_INPUT, ROOMS, Rooms};

struct Fleet {
    mesh: Mesh,
    rooms: Rooms,
    hosts: Vec<Host>,
}

impl Fleet {
    async fn new() -> (Self, Host) {
        let mut mesh = Mesh::new();
        let gateway = mesh.gateway().await;
        (Self { mesh, rooms: Rooms::default(), hosts: Vec::new() }, gateway)
    }

    /// `URL` in `more` stands for the engine's.
    async fn add(&mut self, mode: &'static str, role: &str, more: &str) -> Engine {
        let number = self.hosts.len() as u16;
        let engine = Engine::start(&self.rooms, mode, 9_000 + number).await;
        let section = format!("[engine]\nurl = 'URL'\n{more}").replace("URL", &format!("http://{}", engine.address));
        let (agent, client) = self.mesh.agent(&format!("{role}-{number}"), role, &section).await;
        self.hosts.push(Host { agent, engine: None, client });
        engine
    }

    async fn sglang(&mut self, mode: &'static str) -> Engine {
        self.add(mode, if mode == "null" { "decode" } else { mode }, "kind = 'sglang'").await
    }

    async fn ends(self, gateway: Host) {
        end(self.hosts.into_iter().chain([gateway])).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_engines_of_sglang_get_the_clients_body_and_a_room_of_the_gateways() {
    let (mut fleet, gateway) = Fleet::new().await;
    let (prefill, decode) = (fleet.sglang("prefill").await, fleet.sglang("decode").await);
    gateway.knows(2).await;
    for stream in [false, true] {
        let body = json!({"model": "tiny:polite", "prompt": "short", "max_tokens": 9, "stream": stream});
        let steers = json!({"bootstrap_host": "elsewhere", "bootstrap_room": 0, "rid": "r", "routed_dp_rank": 1});
        assert_eq!(gateway.ask(PLAIN, &with(body.clone(), &steers)).await.choice(0), "short");
        let (first, second) = (prefill.seen().pop().unwrap(), decode.seen().pop().unwrap());
        let more = json!({"bootstrap_host": "127.0.0.1", "bootstrap_port": 9_000,
            "bootstrap_room": first["bootstrap_room"], "priority": 70});
        assert_eq!((&first, &second), (&with(body, &more), &first));
        let several = gateway.ask(PLAIN, &json!({"prompt": ["a", "b", "c"], "n": 2, "stream": stream})).await;
        assert_eq!((0..6).map(|index| several.choice(index)).collect::<String>(), "aabbcc", "{}", several.text());
    }
    let asked = prefill.seen().len();
    for prompt in [json!(vec![7; MAX_INPUT]), json!("a ".repeat(MAX_INPUT))] {
        let reply = gateway.ask(PLAIN, &json!({"prompt": prompt})).await;
        assert!(reply.status == 400 && reply.text().contains("at least 500 tokens, allowed at most 499"));
    }
    let beam = json!({"prompt": "a", "use_beam_search": true});
    assert!(gateway.ask(PLAIN, &beam).await.text().contains("no engine in SGLang's mode null"));
    assert_eq!(prefill.seen().len(), asked);
    assert_eq!(
        gateway.ask(PLAIN, &json!({"prompt": "government ".repeat(400)})).await.status,
        200,
        "long by bytes alone"
    );

    let alone = fleet.sglang("null").await;
    gateway.knows(3).await;
    assert_eq!(gateway.ask(PLAIN, &beam).await.choice(0), "a");
    assert_eq!(alone.seen(), [with(beam, &json!({"priority": 70}))]);
    fleet.ends(gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leg_that_fails_closes_the_other_and_a_new_pair_has_a_new_room() {
    let (mut fleet, gateway) = Fleet::new().await;
    let (prefill, decode) = (fleet.sglang("prefill").await, fleet.sglang("decode").await);
    gateway.knows(2).await;
    let bad = Fault::Says(400);
    for (first, second, who) in
        [(bad, Fault::None, "prefill"), (bad, Fault::Babbles, "prefill"), (Fault::None, bad, "decode")]
    {
        prefill.fault(first);
        decode.fault(second);
        for stream in [false, true] {
            let reply = gateway.ask(PLAIN, &with(plain(0), &json!({"stream": stream}))).await;
            assert_eq!((reply.status, &reply.json()["error"]["message"]), (400, &json!(format!("{who} refuses"))));
            until("the other leg is closed", async || prefill.open() + decode.open() == 0).await;
        }
    }
    let _sound = (fleet.sglang("prefill").await, fleet.sglang("decode").await);
    gateway.knows(4).await;
    decode.fault(Fault::None);
    let mut number = 0;
    for failing in [&decode, &prefill] {
        failing.fault(Fault::Says(500));
        let before = failing.seen().len();
        until("the engine that fails was tried", async || {
            number += 1;
            assert_eq!(gateway.ask(PLAIN, &plain(number)).await.choice(0), long(number));
            failing.seen().len() > before
        })
        .await;
        failing.fault(Fault::None);
    }
    fleet.ends(gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_that_leave_close_both_legs_and_their_rooms_are_not_given_away() {
    let (mut fleet, gateway) = Fleet::new().await;
    let (prefill, decode) = (fleet.sglang("prefill").await, fleet.sglang("decode").await);
    gateway.knows(2).await;
    prefill.fault(Fault::Hangs);
    let body = plain(0);
    tokio::select! {
        replies = futures_util::future::join_all((0..ROOMS).map(|_| gateway.ask(PLAIN, &body))) => panic!("{replies:?}"),
        () = until("all rooms are taken", async || decode.open() == ROOMS) => {}
    }
    until("both legs are closed", async || prefill.open() + decode.open() == 0).await;
    prefill.fault(Fault::None);
    assert_eq!(gateway.ask_with(&[("x-seam-deadline-ms", "2000")], &body).await.status, 504);
    assert_eq!(decode.seen().len(), ROOMS);
    fleet.ends(gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_engine_in_the_other_mode_than_its_agent_says_so() {
    let (mut fleet, gateway) = Fleet::new().await;
    let _engine = fleet.add("prefill", "decode", "kind = 'sglang'").await;
    let notes = async || fleet.hosts[0].client.get::<Status>("/v1/status").await.unwrap().notes.concat();
    until("it is named", async || notes().await.contains("the mode prefill, which node.roles does not name")).await;
    fleet.ends(gateway).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mooncakes_legs_meet_by_one_name_at_the_rank_that_computes() {
    let (mut fleet, gateway) = Fleet::new().await;
    let prefill = fleet.add("prefill", "prefill", "connector = 'mooncake'\nbootstrap = 'URL'").await;
    let _decode = fleet.add("decode", "decode", "connector = 'MooncakeConnector'").await;
    until("both ranks have served", async || {
        let reply = gateway.ask(PLAIN, &with(plain(0), &json!({"stream": true}))).await;
        let has_served = |rank| fleet.rooms.borrow().iter().any(|(room, (_, fetched))| room.contains(rank) && *fetched);
        reply.choice(0) == long(0) && has_served("rank-0") && has_served("rank-1")
    })
    .await;
    assert!(prefill.seen().iter().all(|leg| leg["max_tokens"] == 1 && leg["stream"] == false));
    fleet.ends(gateway).await;
}
