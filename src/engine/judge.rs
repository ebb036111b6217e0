//! From one reading after the other to how an engine is.

use super::lately::Lately;
use super::vllm::Figures;
use super::{Card, Load, Served, State};
use crate::core::{Mono, Now};

const NO_FIGURES: &str = "GET /metrics there says nothing of requests: start vLLM without --disable-log-stats, and let \
    engine.url name vLLM itself, not a gateway or another program";
const NO_CONNECTOR: &str = "its metrics know no NixlConnector, without which no request is split over it: start vLLM \
    with --kv-transfer-config, or name another one in engine.connector";
/// An engine that is late so often in a row is dead.
const LATE_READINGS: u32 = 3;
/// An engine waits so long for KV that nobody has any more, in milliseconds.
const KV_EXPIRES_MS: u64 = 60_000;
/// What a token takes is learned once so many have come from other engines.
const LEARN_FROM_TOKENS: f64 = 512.0;
/// And learned anew where it has changed by more than this share.
const LEARN_STEP: f64 = 0.02;

/// What is configured of an engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// It is stuck where requests have run for so long without any work being done, in milliseconds.
    pub stuck_after_ms: u64,
    /// KV bytes of a token, until they are known.
    pub bytes_per_token: u64,
    /// Requests that fit at once; 0 if that is not said.
    pub max_sessions: u32,
}

/// What one round of questions found.
#[derive(Clone, Debug, PartialEq)]
pub struct Reading {
    /// Whether it is healthy by its own word.
    pub health: Health,
    /// Its metrics, where they came and have a word on requests.
    pub figures: Option<Figures>,
    /// Its models, where the list came.
    pub models: Option<Vec<Served>>,
}

/// An engine's own word on its health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Health {
    /// It is well.
    Well,
    /// Nobody is there, or it says that it is broken: how, in words.
    Broken(String),
    /// It has not answered in time, as one that is busy may.
    Late(String),
}

/// When work was last seen to be done, or nothing to be there.
#[derive(Clone, Copy, Debug)]
struct Worked {
    at: Mono,
    /// The counter then.
    work: f64,
    /// Whether any request ran.
    runs: bool,
}

/// Concludes how an engine is. Bounded, and free of clocks.
#[derive(Clone, Debug)]
pub struct Judge {
    card: Card,
    worked: Option<Worked>,
    lately: Lately,
    learned: bool,
    /// How often in a row it did not answer in time.
    late: u32,
}

impl Judge {
    /// Nothing is known yet; `card` has what is configured.
    #[must_use]
    pub fn new(card: Card) -> Self {
        Self { card, worked: None, lately: Lately::default(), learned: false, late: 0 }
    }

    /// How the engine is after a reading.
    pub fn read(&mut self, now: Now, terms: Terms, reading: Reading) -> &Card {
        let Reading { health, figures, models } = reading;
        self.late = if matches!(health, Health::Late(_)) { self.late + 1 } else { 0 };
        self.card.is_late = false;
        let health = match health {
            Health::Late(_) if self.late < LATE_READINGS && matches!(self.card.state, State::Up | State::Unknown) => {
                return &self.card;
            }
            Health::Late(how) => {
                self.card.is_late = true;
                Health::Broken(how)
            }
            health => health,
        };
        if let Some(models) = models {
            self.serves(models);
        }
        if let Some(figures) = &figures {
            self.card.keeps_kv = figures.keeps_kv;
        }
        let load = &mut self.card.load;
        if !self.learned {
            load.bytes_per_token = terms.bytes_per_token;
        }
        load.max_sessions = terms.max_sessions;
        load.is_read = figures.is_some();
        let (state, detail) = match (health, &figures) {
            (Health::Broken(how) | Health::Late(how), _) => {
                // Whatever comes back is another process, or has lost what it was doing.
                self.worked = None;
                self.lately = Lately::default();
                self.card.load =
                    Load { running: 0, waiting: 0, token_time_ms: None, fetch_ms: None, ..self.card.load.clone() };
                (State::Dead, how)
            }
            (Health::Well, None) => (State::Up, NO_FIGURES.to_owned()),
            (Health::Well, Some(figures)) => self.works(now.mono, terms, figures),
        };
        if state != self.card.state {
            self.card.since_ms = now.wall_ms;
        }
        self.card.state = state;
        self.card.detail = detail;
        &self.card
    }

    /// Its host takes new work, or none.
    pub fn drain(&mut self, on: bool) -> &Card {
        self.card.draining = on;
        &self.card
    }

    /// How it is by the newest reading.
    #[must_use]
    pub fn card(&self) -> &Card {
        &self.card
    }

    fn serves(&mut self, mut models: Vec<Served>) {
        for model in &mut models {
            if let Some(known) = self.card.models.iter().find(|known| known.id == model.id) {
                model.created = known.created;
            }
        }
        self.card.models = models;
    }

    fn works(&mut self, now: Mono, terms: Terms, figures: &Figures) -> (State, String) {
        self.learn(figures);
        let load = &mut self.card.load;
        (load.running, load.waiting) = (figures.running, figures.waiting);
        (load.kv_tokens, load.kv_tokens_free) = (figures.kv_tokens, figures.kv_tokens_free);
        self.lately.read(now, figures);
        (load.token_time_ms, load.fetch_ms) = (self.lately.token_time_ms(now), self.lately.fetch_ms());
        if figures.asleep {
            self.worked = None;
            return (State::Asleep, "it was put to sleep".to_owned());
        }
        // A counter that has gone back is that of another process.
        let requests = figures.running.saturating_add(figures.waiting);
        let runs = figures.running > 0;
        let now_worked = Worked { at: now, work: figures.work, runs };
        // One whose requests only waited has just begun where one runs.
        let idle = |last: &Worked| last.work == figures.work && requests > 0 && (last.runs || !runs);
        let idle_ms = now.ms_since(self.worked.insert(self.worked.filter(idle).unwrap_or(now_worked)).at);
        // Where none runs, all may wait for KV that will not come and has to expire.
        let patience_ms = terms.stuck_after_ms + if runs { 0 } else { KV_EXPIRES_MS };
        if idle_ms >= patience_ms {
            let detail = format!("{requests} requests are there, and no work has been done for {} s", idle_ms / 1_000);
            return (State::Stuck, detail);
        }
        (State::Up, if figures.keeps_kv { NO_CONNECTOR.to_owned() } else { String::new() })
    }

    fn learn(&mut self, figures: &Figures) {
        if figures.fetched_tokens < LEARN_FROM_TOKENS || figures.fetched_bytes < figures.fetched_tokens {
            return;
        }
        let found = figures.fetched_bytes / figures.fetched_tokens;
        let known = self.card.load.bytes_per_token as f64;
        if !self.learned || (found - known).abs() > known * LEARN_STEP {
            self.card.load.bytes_per_token = found as u64;
            self.learned = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERMS: Terms = Terms { stuck_after_ms: 30_000, bytes_per_token: 100, max_sessions: 8 };

    fn at(seconds: u64) -> Now {
        Now { mono: Mono(seconds * 1_000_000_000), wall_ms: 1_000_000 + seconds * 1_000 }
    }

    fn well(figures: Figures) -> Reading {
        Reading { health: Health::Well, figures: Some(figures), models: None }
    }

    fn broken() -> Reading {
        Reading { health: Health::Broken("refused".to_owned()), figures: None, models: None }
    }

    #[test]
    fn an_engine_is_dead_at_the_first_sign_and_up_at_the_next() {
        let mut judge = Judge::new(Card::default());
        assert_eq!(judge.card().state, State::Unknown);
        assert_eq!(judge.read(at(1), TERMS, well(Figures { running: 2, ..Figures::default() })).state, State::Up);
        let card = judge.read(at(2), TERMS, broken());
        assert_eq!((card.state, card.since_ms, card.load.running), (State::Dead, 1_002_000, 0));
        assert_eq!(judge.read(at(3), TERMS, broken()).since_ms, 1_002_000, "since it died");
        assert_eq!(judge.read(at(4), TERMS, well(Figures::default())).state, State::Up);
    }

    #[test]
    fn an_engine_that_is_late_once_is_busy_and_one_that_stays_so_is_dead() {
        let mut judge = Judge::new(Card::default());
        let late = || Reading { health: Health::Late("no answer".to_owned()), figures: None, models: None };
        assert_eq!(judge.read(at(0), TERMS, late()).state, State::Unknown, "its agent has just started");
        judge.read(at(1), TERMS, well(Figures { running: 7, ..Figures::default() }));
        for second in 2..4 {
            let card = judge.read(at(second), TERMS, late());
            assert_eq!((card.state, card.load.running), (State::Up, 7));
        }
        assert_eq!(judge.read(at(4), TERMS, late()).state, State::Dead);
    }

    #[test]
    fn an_engine_that_runs_requests_and_does_no_work_is_stuck_and_one_without_requests_is_not() {
        let mut judge = Judge::new(Card::default());
        let running = |running, work| well(Figures { running, work, ..Figures::default() });
        judge.read(at(0), TERMS, running(1, 5.0));
        assert_eq!(judge.read(at(29), TERMS, running(1, 5.0)).state, State::Up);
        let card = judge.read(at(30), TERMS, running(1, 5.0));
        assert_eq!(
            (card.state, card.detail.as_str()),
            (State::Stuck, "1 requests are there, and no work has been done for 30 s")
        );
        assert_eq!(judge.read(at(31), TERMS, running(1, 6.0)).state, State::Up, "it works again");
        judge.read(at(32), TERMS, running(0, 6.0));
        assert_eq!(judge.read(at(99), TERMS, running(0, 6.0)).state, State::Up, "nothing to do");
        assert_eq!(judge.read(at(100), TERMS, running(1, 6.0)).state, State::Up, "it has just begun");
        let waiting = || well(Figures { waiting: 1, work: 6.0, ..Figures::default() });
        judge.read(at(101), TERMS, running(0, 6.0));
        judge.read(at(102), TERMS, waiting());
        assert_eq!(judge.read(at(190), TERMS, waiting()).state, State::Up, "its KV may come");
        assert_eq!(judge.read(at(192), TERMS, waiting()).state, State::Stuck);
    }

    #[test]
    fn the_time_of_a_token_is_that_of_lately_and_holds_for_a_while_where_none_comes() {
        let mut judge = Judge::new(Card::default());
        let tokens = |token_seconds, token_count| well(Figures { token_seconds, token_count, ..Figures::default() });
        assert_eq!(judge.read(at(0), TERMS, tokens(10.0, 100.0)).load.token_time_ms, None);
        assert_eq!(judge.read(at(1), TERMS, tokens(10.5, 110.0)).load.token_time_ms, Some(50.0));
        for second in 2..=10 {
            judge.read(at(second), TERMS, tokens(10.5, 110.0));
        }
        assert_eq!(judge.read(at(30), TERMS, tokens(10.5, 110.0)).load.token_time_ms, Some(50.0), "idle since");
        assert_eq!(judge.read(at(31), TERMS, tokens(10.5, 110.0)).load.token_time_ms, None, "for too long");
        judge.read(at(41), TERMS, tokens(10.8, 120.0));
        assert_eq!(judge.read(at(42), TERMS, tokens(0.1, 1.0)).load.token_time_ms, None, "another process");
    }

    #[test]
    fn the_many_tokens_of_before_do_not_hide_that_an_engine_has_become_slow() {
        let mut judge = Judge::new(Card::default());
        let mut figures = Figures::default();
        for (second, tokens) in (0..).zip([100.0; 8].into_iter().chain([4.0; 2])) {
            figures.token_seconds += 1.0;
            figures.token_count += tokens;
            judge.read(at(second), TERMS, well(figures));
        }
        assert_eq!(judge.card().load.token_time_ms, Some(250.0));
    }

    #[test]
    fn what_a_token_takes_is_learned_from_what_was_fetched() {
        let mut judge = Judge::new(Card::default());
        let fetched =
            |fetched_bytes, fetched_tokens| well(Figures { fetched_bytes, fetched_tokens, ..Figures::default() });
        assert_eq!(judge.read(at(0), TERMS, fetched(9e5, 100.0)).load.bytes_per_token, 100, "too few");
        assert_eq!(judge.read(at(1), TERMS, fetched(9e6, 1_000.0)).load.bytes_per_token, 9_000);
        assert_eq!(judge.read(at(2), TERMS, fetched(9.1e6, 1_000.0)).load.bytes_per_token, 9_000, "the same");
        assert_eq!(judge.read(at(3), TERMS, broken()).load.bytes_per_token, 9_000, "kept");
    }

    #[test]
    fn a_sleeping_engine_is_asleep_and_a_model_keeps_the_time_since_when_it_is_known() {
        let mut judge = Judge::new(Card::default());
        let model = |created| vec![Served { id: "m".to_owned(), created, ..Served::default() }];
        let asleep = Figures { asleep: true, ..Figures::default() };
        judge.read(at(0), TERMS, Reading { models: Some(model(5)), ..well(asleep) });
        let card = judge.read(at(1), TERMS, Reading { models: Some(model(6)), ..well(asleep) });
        assert_eq!((card.state, card.models[0].created), (State::Asleep, 5));
    }
}
