//! A deterministic simulator of incidents, which plays each through Seam's real router and through a plain proxy.
//! `README.md` beside this file describes it.
#![allow(clippy::unwrap_used, clippy::indexing_slicing, clippy::panic, reason = "test code fails by panicking")]

mod agents;
mod causes;
mod diagnosis;
mod dice;
mod draw;
mod engine;
mod gateway;
mod incident;
mod judge;
mod known;
mod mesh;
mod observer;
mod play;
mod proxy;
mod queue_observer;
mod scheduler;
mod shrink;
mod traffic;
mod tune;
mod world;

use std::collections::BTreeMap;
use std::ops::Range;
use std::process::ExitCode;

use incident::Incident;
use judge::{Loss, Tally, judge};

const USAGE: &str = "\
usage: testbed/incidents/run search FROM..TO [agents|paths]
                                               plays these seeds, or those with agents or with faults of KV paths,
                                               and lists the incidents that Seam loses
       testbed/incidents/run play INCIDENT     prints an incident and its judgement
       testbed/incidents/run trace INCIDENT    also prints each of Seam's decisions
       testbed/incidents/run shrink INCIDENT [LOSS]
                                               prints the simplest incident that is lost in the same way
       testbed/incidents/run diagnose FROM..TO judges the console's findings, in incidents with one lasting fault
       testbed/incidents/run tune SEEDS        varies the weights of [gateway.cost], on this many seeds
       testbed/incidents/run agents TRACE [NAME=NUMBER]...
                                               races recorded coding agents; README.md lists the names
An INCIDENT is a seed, or a file as `shrink` prints it. `play`, `trace` and `search` exit with 1 if Seam loses;
`search` allows the losses in known-losses.txt.";

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match run(&arguments.iter().map(String::as_str).collect::<Vec<_>>()) {
        Ok(has_passed) => ExitCode::from(u8::from(!has_passed)),
        Err(message) => {
            eprintln!("{message}");
            ExitCode::from(2)
        }
    }
}

fn run(arguments: &[&str]) -> Result<bool, String> {
    match *arguments {
        ["search", seeds] => return Ok(search(parse_seeds(seeds)?).is_empty()),
        ["search", seeds, topic @ ("agents" | "paths")] => {
            let is_wanted = |incident: Incident| match topic {
                "agents" => incident.agents.is_some(),
                _ => incident.faults.iter().any(|fault| fault.kind.is_of_path()),
            };
            return Ok(search(parse_seeds(seeds)?.filter(|seed| is_wanted(draw::draw(*seed)))).is_empty());
        }
        ["play", name] => return Ok(report(&load(name)?, false)),
        ["trace", name] => return Ok(report(&load(name)?, true)),
        ["shrink", name] | ["shrink", name, _] => {
            let incident = load(name)?;
            let is_wanted = |loss: &Loss| arguments.get(2).is_none_or(|wanted| format!("{loss:?}") == *wanted);
            let loss = judge(&incident, false).losses.into_keys().find(is_wanted);
            let loss = loss.ok_or(format!("Seam does not lose {}", arguments[1..].join(" by ")))?;
            report(&shrink::shrink(incident, loss), false);
        }
        ["diagnose", seeds] => _ = diagnosis::run(parse_seeds(seeds)?),
        ["tune", seeds] => tune::run(seeds.parse().map_err(|_| format!("SEEDS: found '{seeds}', allowed a number"))?),
        ["agents", trace, ref options @ ..] => agents::run(trace, options)?,
        ["-h" | "--help"] => println!("{USAGE}"),
        _ => return Err(USAGE.to_owned()),
    }
    Ok(true)
}

fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let range = text.split_once("..").and_then(|(from, to)| Some(from.parse().ok()?..to.parse().ok()?));
    range.filter(|range| !range.is_empty()).ok_or(format!("seeds: found '{text}', allowed a range such as 0..1000"))
}

fn load(name: &str) -> Result<Incident, String> {
    if let Ok(seed) = name.parse() {
        return Ok(draw::draw(seed));
    }
    let text = std::fs::read_to_string(name).map_err(|error| format!("{name}: {error}"))?;
    let incident: Incident =
        serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| format!("{name}: {error}"))?;
    incident.validate().map_err(|error| format!("{name}: {error}"))?;
    Ok(incident)
}

/// The judgement goes to stderr, so that the incident can be saved to a file.
fn report(incident: &Incident, is_tracing: bool) -> bool {
    let judgement = judge(incident, is_tracing);
    println!("{incident}");
    eprintln!("Seam:  {}\nproxy: {}", judgement.seam, judgement.proxy);
    if incident.agents.is_some() {
        eprintln!("with agents: {}", judgement.with_agents);
    }
    judgement.losses.iter().for_each(|(loss, detail)| eprintln!("lost: {loss:?}: {}", detail.text));
    judgement.losses.is_empty()
}

/// Returns the differences from the known losses.
fn search(seeds: impl Iterator<Item = u64> + Clone) -> Vec<String> {
    let mut unknown = Vec::new();
    let mut counts = BTreeMap::<Loss, usize>::new();
    let (mut seam, mut proxy, mut won, mut lost) = (Tally::default(), Tally::default(), 0, 0);
    for seed in seeds.clone() {
        let judgement = judge(&draw::draw(seed), false);
        seam.add(&judgement.seam);
        proxy.add(&judgement.proxy);
        won += usize::from(judgement.is_won && judgement.losses.is_empty());
        lost += usize::from(!judgement.losses.is_empty());
        let differences = known::compare(known::KNOWN_LOSSES, seed, &judgement.losses, &judgement.causes);
        unknown.extend(differences.into_iter().inspect(|line| println!("{line}")));
        for loss in judgement.losses.into_keys() {
            *counts.entry(loss).or_default() += 1;
        }
    }
    println!("Of {} incidents, Seam won {won} and lost {lost}: {counts:?}", seeds.count());
    println!("Seam:  {seam}\nproxy: {proxy}");
    println!(
        "The requests that both served took {:.3} times as long through Seam.",
        seam.time as f64 / proxy.time as f64
    );
    unknown
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use seam_types::sweep::sweep;

    #[test]
    fn seam_loses_none_of_the_first_seeds() {
        assert_eq!(search(0..sweep(2, 20)), [""; 0]);
    }

    #[test]
    fn seam_loses_none_of_the_shrunk_incidents() {
        let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/testbed/incidents/cases")).unwrap();
        let paths = BTreeSet::from_iter(folder.map(|entry| entry.unwrap().path()));
        for path in paths.iter().step_by(sweep(7, 1)) {
            assert_eq!(judge(&load(path.to_str().unwrap()).unwrap(), false).losses, BTreeMap::new(), "{path:?}");
        }
    }

    #[test]
    fn the_console_names_the_faults_of_the_first_seeds() {
        assert_eq!(diagnosis::run(0..sweep(1, 2)), []);
    }

    #[test]
    fn an_incident_reads_back_from_its_text() {
        for incident in (0..200).map(draw::draw) {
            assert_eq!(incident.validate(), Ok(()));
            assert_eq!(serde_json::from_str::<Incident>(&incident.to_string()).unwrap(), incident);
        }
    }

    #[test]
    fn an_incident_that_cannot_be_played_is_rejected() {
        for (text, field) in [
            ("{}", "pools:"),
            (r#"{"pools":[{"slowness":0}]}"#, "pools[0].slowness:"),
            (r#"{"pools":[{"load":0}]}"#, "pools[0].load:"),
            (r#"{"pools":[{}],"faults":[{"from_s":50,"to_s":10}]}"#, "faults[0].to_s:"),
            (r#"{"pools":[{"streamed":500}]}"#, "pools[0].streamed:"),
            (r#"{"pools":[{}],"faults":[{"kind":{"status":9}}]}"#, "faults[0].kind:"),
        ] {
            let error = serde_json::from_str::<Incident>(text).unwrap().validate().unwrap_err();
            assert!(error.starts_with(field), "{error}");
        }
    }

    #[test]
    fn a_seed_always_plays_alike() {
        let [first, second] = [(); 2].map(|()| format!("{:?}", judge(&draw::draw(117), false)));
        assert_eq!(first, second);
    }
}
