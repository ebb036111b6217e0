//! Derives from a transcript what a move needs: the search for a cut, and the transcript that continues from it.

use serde_json::Value;

use super::{NO_IDS, Transcript};
use crate::request::Route;
use crate::response::resume::cut::{Cut, CutSearch, NO_CUT, Search, Withholding};
use crate::response::resume::event::Channel;
use crate::response::resume::splice::Splice;

impl Transcript {
    /// Begins the search for a cut. Returns `None` if the client has no text yet, in which case the cut is
    /// [`Cut::default`]. If `needs_overlap` is set, the continuation will have to repeat some of the client's text.
    ///
    /// # Errors
    /// The stream cannot be resumed, at least not at its present position.
    pub fn search(&self, needs_overlap: bool) -> Result<Option<Search>, &'static str> {
        self.obstacle().map_or(Ok(()), Err)?;
        let ids = self.ids.all().map_err(|_| NO_IDS)?;
        let options = &self.options;
        let sent = self.sent_tokens();
        // If the client gets token ids or logprobs, the cut must keep every token that was sent. The client would
        // otherwise see a regenerated token twice.
        let must_keep_all = options.wants_each_token() && sent > 0;
        let Some(tail) = &self.tail else { return if must_keep_all { Err(NO_CUT) } else { Ok(None) } };
        if let Some(text) = &self.text {
            return Ok(Some(Search::Text(text.search(tail.tokens, needs_overlap))));
        }
        let withholding = Withholding {
            stops: options.stops.clone(),
            lag_chars: options.lag_chars,
            is_plain: tail.channel == Channel::Content && !options.has_tools,
            releases_partial_tokens: options.releases_partial_tokens,
        };
        let ids = ids.get(..self.prompt_tokens + sent).ok_or(NO_CUT)?;
        let search = CutSearch::new(ids, sent, tail, withholding, must_keep_all);
        Ok(Some(Search::Tokens(search.with_overlap(needs_overlap))))
    }

    /// Returns the transcript for a continuation that starts at `cut`. Also returns the events to send to the client
    /// before the new engine's events, which carry any text that the old engine had withheld.
    #[must_use]
    pub fn continuation(&self, cut: &Cut) -> (Self, Vec<u8>) {
        let splice = Splice::new(cut, self.tail.as_ref().map(|tail| tail.channel), &self.options);
        let mut next = Self {
            partial: Vec::new(),
            held: None,
            shape: None,
            output_tokens: cut.tokens,
            reasoning_tokens: self.reasoning_tokens.min(cut.tokens),
            inherited_tokens: Some(cut.tokens),
            is_converted: false,
            splice: Some(Box::new(splice)),
            ..self.clone()
        };
        if next.ids.truncate(self.prompt_tokens + cut.tokens).is_err() {
            next.give_up(NO_IDS);
        }
        if let Some(tail) = &mut next.tail {
            tail.tokens = tail.tokens.min(cut.tokens);
        }
        if cut.withheld.is_empty() {
            return (next, Vec::new());
        }
        let Some(head) = self.head.as_ref() else { return (next, Vec::new()) };
        next.push_text(Channel::Content, &cut.withheld);
        let text = Value::from(cut.withheld.as_str());
        let text = match self.options.route {
            Route::Chat => format!(r#""delta":{{"content":{text}}}"#),
            _ => format!(r#""text":{text}"#),
        };
        let choices = format!(r#""choices":[{{"index":0,{text},"logprobs":null,"finish_reason":null}}]"#);
        (next, head.event(&choices).into_bytes())
    }
}
