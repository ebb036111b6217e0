//! The text in which engines tell their metrics.

/// One line of Prometheus text.
pub(super) struct Series<'a> {
    pub(super) name: &'a str,
    labels: &'a str,
    pub(super) value: f64,
}

impl<'a> Series<'a> {
    pub(super) fn read(line: &'a str) -> Option<Self> {
        let (name, labels, rest) = match line.split_once('{') {
            // A label's value may hold a brace, but what follows the last one is the value.
            Some((name, rest)) => {
                let (labels, rest) = rest.rsplit_once('}')?;
                (name, labels, rest)
            }
            None => {
                let (name, rest) = line.split_once(' ')?;
                (name, "", rest)
            }
        };
        let value = rest.split_whitespace().next()?.parse::<f64>().ok()?;
        value.is_finite().then_some(Self { name, labels, value })
    }

    /// The value of a label, escapes left as they are.
    pub(super) fn label(&self, wanted: &str) -> Option<&'a str> {
        let mut rest = self.labels;
        while let Some((name, after)) = rest.split_once("=\"") {
            let mut escaped = false;
            let end = after.bytes().position(|byte| {
                let ends = byte == b'"' && !escaped;
                escaped = byte == b'\\' && !escaped;
                ends
            })?;
            let value = after.get(..end)?;
            if name.trim_start_matches([',', ' ']) == wanted {
                return Some(value);
            }
            rest = after.get(end + 1..)?;
        }
        None
    }
}
