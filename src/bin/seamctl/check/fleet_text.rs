//! Formats the result of examining a fleet. Much of the text comes from the engines, so it is sanitised with
//! `one_line`.

use std::collections::{BTreeMap, BTreeSet};

use seam_tools::examine::{EngineResult, Examination, Output, PairResult, Speed};
use seam_types::diagnosis::names;
use seam_types::model::NodeName;

use crate::paint::one_line;
use crate::table::{count, grid, or_dash, paragraph, unwrapped};

/// The maximum number of prefill engines side by side in the matrix. Further ones go into another table below.
const MAX_COLUMNS: usize = 3;

pub(super) fn text(examination: &Examination, seconds: u64, gateway_command: &str) -> String {
    let Examination { engines, pairs, problems, notes, flags, prompts } = examination;
    let head = ["engine", "role", "model", "state", "output", "per token", "long prompt", "differs in"];
    let flags = flags.iter().map(|(advice, which)| {
        if which.len() == engines.len() { format!("{advice}.") } else { format!("{advice} ({}).", names(which)) }
    });
    let found = if problems.is_empty() { "no problem".to_owned() } else { count(problems.len(), "problem") };
    let mut parts = vec![
        if engines.is_empty() { String::new() } else { unwrapped(head, engines.iter().map(row)) },
        matrix(pairs),
        format!(
            "Examined {} with {} in {seconds} s, and found {found}.\n",
            count(engines.len(), "engine"),
            count(*prompts, "prompt")
        ),
        list("What to do", problems),
        list("Notes", notes),
        list("Engine flags that would help Seam", &Vec::from_iter(flags)),
    ];
    let is_sound = |name: &NodeName| engines.iter().any(|engine| engine.name == *name && !engine.is_at_fault);
    let is_usable =
        |pair: &PairResult| is_sound(&pair.prefill) && is_sound(&pair.decode) && pair.times_computing.is_none();
    if engines.iter().any(|engine| !engine.is_at_fault) && (pairs.is_empty() || pairs.iter().any(is_usable)) {
        let which =
            if engines.iter().any(|it| it.is_at_fault) { "once those at fault are out" } else { "for these engines" };
        parts.push(format!("To start a gateway {which}:\n  {}\n", one_line(gateway_command)));
        parts.push("To only watch them beside your router, add --set gateway.output_check=observe.\n".to_owned());
    }
    parts.retain(|part| !part.is_empty());
    parts.join("\n")
}

fn row(engine: &EngineResult) -> [String; 8] {
    [
        engine.name.to_string(),
        engine.role.to_string(),
        or_dash(engine.model.as_deref().map(one_line)),
        format!("{}{}", engine.state, if engine.is_busy { ", busy" } else { "" }),
        output(engine.output),
        or_dash(engine.token.as_ref().map(speed)),
        or_dash(engine.prefill.as_ref().map(speed)),
        or_dash((!engine.differences.is_empty()).then(|| one_line(&engine.differences.join(", ")))),
    ]
}

fn output(output: Output) -> String {
    match output {
        Output::Unchecked => "-".to_owned(),
        Output::Right | Output::Rejected => output.to_string(),
        Output::Doubtful | Output::Error | Output::Timeout | Output::Wrong => output.as_str().to_uppercase(),
    }
}

fn speed(Speed { ms, ratio, is_slow, .. }: &Speed) -> String {
    let ratio = ratio.map(|ratio| format!(" ({ratio:.1}x)")).unwrap_or_default();
    format!("{ms:.*} ms{ratio}{}", usize::from(*ms < 10.0), if *is_slow { " SLOW" } else { "" })
}

/// Formats the results of all pairs as a matrix. Decode engines are the rows, because fleets have more of them.
fn matrix(pairs: &[PairResult]) -> String {
    let cell = |pair: &PairResult| match &pair.transfer {
        Some(transfer) if pair.output == Output::Right => {
            let rate = pair.gigabytes_per_s.map(|rate| format!("{rate:.*} GB/s, ", if rate < 1.0 { 3 } else { 1 }));
            let computing = pair.times_computing.map(|times| format!(", {times:.1}x COMPUTING"));
            format!("{}{}{}", rate.unwrap_or_default(), speed(transfer), computing.unwrap_or_default())
        }
        _ => output(pair.output),
    };
    let mut rows: BTreeMap<&str, BTreeMap<&str, String>> = BTreeMap::new();
    for pair in pairs {
        rows.entry(pair.decode.as_str()).or_default().insert(pair.prefill.as_str(), cell(pair));
    }
    let prefills = Vec::from_iter(BTreeSet::from_iter(pairs.iter().map(|pair| pair.prefill.as_str())));
    let what = if pairs.iter().any(|pair| pair.includes_prefill) { "Prefill and KV transfer" } else { "KV transfer" };
    let tables = prefills.chunks(MAX_COLUMNS).map(|columns| {
        let rows = rows.iter().map(|(decode, cells)| {
            [(*decode).to_owned()].into_iter().chain(columns.iter().map(|it| or_dash(cells.get(it)))).collect()
        });
        format!("{what} of a long prompt:\n{}", grid(&[&["to \\ from"], columns].concat(), rows))
    });
    Vec::from_iter(tables).join("\n")
}

fn list(title: &str, items: &[String]) -> String {
    let item = |text: &String| format!("  - {}\n", paragraph(&one_line(text), 4).trim_end().replace('\n', "\n    "));
    if items.is_empty() { String::new() } else { format!("{title}:\n{}", items.iter().map(item).collect::<String>()) }
}
