//! One request at work in an engine.

use std::sync::Arc;

use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::ask::{Ask, Leg, Refusal};
use super::fabric::{HELD_FOR, Kv, Read};
use super::life::{Place, Visit};
use super::text::{TOKEN_BYTES, Words};

pub(super) struct Run {
    visit: Arc<Visit>,
    place: Place,
    /// For each choice.
    words: Vec<Words>,
    began: Instant,
    done: usize,
    tokens: usize,
    /// Of the first prompt.
    cached_tokens: usize,
}

impl Run {
    /// Returns with the first token at hand.
    pub(super) async fn begin(visit: &Arc<Visit>, ask: &Ask) -> Result<Self, Refusal> {
        let (core, life, began) = (&visit.core, &visit.life, Instant::now());
        let size = core.options.block_tokens;
        let blocks = ask.prompts.iter().map(|prompt| (prompt.tokens.len() + ask.tokens).div_ceil(size));
        let blocks = blocks.sum::<usize>() * ask.choices;
        let place = Place::get(core, life, ask.prompts.len() * ask.choices, blocks).await;
        let (queued, mut cached) = (began.elapsed(), Vec::new());
        let words = if ask.leg == Leg::Decode {
            let words = read(visit, ask).await?;
            core.work(core.options.token).await;
            words
        } else {
            if core.options.prefix_cache {
                let mut cache = life.cache.lock().unwrap();
                cached.extend(ask.prompts.iter().map(|prompt| cache.take(prompt, size, core.options.blocks())));
            }
            let chars = (ask.prompt_tokens() - cached.iter().sum::<usize>()) * TOKEN_BYTES;
            core.work(core.options.prefill.mul_f64(chars as f64 / 1_000.0)).await;
            ask.each_choice().map(|prompt| prompt.words()).collect()
        };
        let mut work = life.work.lock().unwrap();
        work.prompt_tokens += ask.prompt_tokens() as u64;
        if core.options.prefix_cache {
            work.cache_queries += ask.prompt_tokens() as u64;
            work.cache_hits += cached.iter().sum::<usize>() as u64;
        }
        work.queued.add(queued.as_secs_f64());
        work.prefill.add((began.elapsed() - queued).as_secs_f64());
        work.first_token.add(began.elapsed().as_secs_f64());
        drop(work);
        let cached_tokens = cached.first().copied().unwrap_or_default();
        Ok(Self { visit: Arc::clone(visit), place, words, began, done: 0, tokens: ask.tokens, cached_tokens })
    }

    /// The next token of each choice.
    pub(super) async fn next(&mut self) -> Option<Vec<String>> {
        if self.finished() {
            return None;
        }
        let (core, began) = (&self.visit.core, Instant::now());
        if self.done > 0 {
            core.work(core.options.token).await;
        }
        let mut work = self.visit.life.work.lock().unwrap();
        work.generation_tokens += self.words.len() as u64;
        if self.done > 0 {
            for _ in &self.words {
                work.next_token.add(began.elapsed().as_secs_f64());
            }
        }
        self.done += 1;
        if self.done == self.tokens {
            work.whole.add(self.began.elapsed().as_secs_f64());
            work.requests += self.words.len() as u64;
        }
        Some(self.words.iter_mut().filter_map(Iterator::next).collect())
    }

    pub(super) fn finished(&self) -> bool {
        self.done == self.tokens
    }

    /// Ends the request, whose answer is whole. What a decode engine needs to go on with it, if that was asked.
    pub(super) fn end(mut self, ask: &Ask, id: &str) -> Value {
        if ask.leg != Leg::Prefill || !ask.capped {
            return Value::Null;
        }
        let (core, life) = (&self.visit.core, &self.visit.life);
        let mut objects = Vec::new();
        for prompt in ask.each_choice() {
            let number = life.number();
            let request = format!("{id}-{}-{number:08x}", objects.len());
            let count = prompt.tokens.len().div_ceil(core.options.block_tokens);
            let kv = Kv {
                engine: life.name.clone(),
                print: prompt.print,
                until: Instant::now() + HELD_FOR,
                _blocks: self.place.blocks.split(count).unwrap(),
            };
            core.fabric.hold(request.clone(), kv);
            let first = number as usize % core.options.blocks();
            let blocks: Vec<usize> = (first..first + count).map(|block| block % core.options.blocks()).collect();
            objects.push(json!({
                "do_remote_prefill": true, "do_remote_decode": false, "remote_block_ids": [blocks],
                "remote_engine_id": life.name, "remote_request_id": request,
                "remote_host": "127.0.0.1", "remote_port": SIDE_PORT, "tp_size": 1, "dcp_size": 1, "pp_size": 1,
                "remote_num_tokens": prompt.tokens.len(), "remote_blocks_expiry_time": null,
                "transfer_mode": "pull", "remote_prefill_cached_tokens": self.cached_tokens
            }));
        }
        // One object, however many prompts and choices there are: nobody comes to know of the others' KV.
        objects.swap_remove(0)
    }
}

/// What real engines find each other by; the stand-ins need none.
const SIDE_PORT: u16 = 5_600;

/// Fetches another engine's KV, once for each choice.
async fn read(visit: &Visit, ask: &Ask) -> Result<Vec<Words>, Refusal> {
    let (core, life, object) = (&visit.core, &visit.life, &ask.transfer);
    let died = "EngineCore encountered an issue. See stack trace (above) for the root cause.";
    let prompt = &ask.prompts[0];
    let block_ids = object["remote_block_ids"].as_array();
    let blocks = block_ids.map(|groups| groups.first().and_then(Value::as_array).map_or(groups.len(), Vec::len));
    let all = blocks.map(|blocks| (blocks * core.options.block_tokens) as u64);
    let tokens = object["remote_num_tokens"].as_u64().or(all).unwrap_or_default();
    if all.is_none() || tokens < prompt.tokens.len() as u64 {
        visit.end_engine().await;
        return Err(Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, died));
    }
    let (engine, request) = (object["remote_engine_id"].as_str(), object["remote_request_id"].as_str());
    let found = !object["remote_host"].is_null() && !object["remote_port"].is_null();
    let (Some(engine), Some(request), true) = (engine, request, found) else {
        // The request waits for KV that nobody fetches, and the engine dies of its end.
        let _end = life.end.clone().drop_guard();
        return std::future::pending().await;
    };
    let far = core.switches.borrow().far.get(engine).copied();
    if let Some(time) = far {
        tokio::time::sleep(time).await;
    }
    let mut words = Vec::new();
    for prompt in ask.each_choice() {
        let read = core.fabric.read(engine, request);
        if read == Read::Failed {
            life.work.lock().unwrap().failed_reads += 1;
            return Err(Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, "KV load failure"));
        }
        let right = read == Read::Kv(prompt.print);
        words.push(if right { prompt.words() } else { prompt.wrong_words() });
        let mut work = life.work.lock().unwrap();
        work.external_queries += prompt.tokens.len() as u64;
        work.external_hits += prompt.tokens.len() as u64;
        work.kv_time.add(far.unwrap_or_default().as_secs_f64());
        work.kv_bytes.add((prompt.tokens.len() * core.options.kv_bytes_per_token) as f64);
    }
    Ok(words)
}

/// Gives back KV whose request is refused: it would be held until it expires.
pub(super) fn give_back(visit: &Visit, object: &Value) {
    if let (Some(engine), Some(request)) = (object["remote_engine_id"].as_str(), object["remote_request_id"].as_str()) {
        visit.core.fabric.read(engine, request);
    }
}
