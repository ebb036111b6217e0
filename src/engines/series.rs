//! The Prometheus text format, as far as engines use it.

/// One line of Prometheus text.
pub(super) struct Series<'a> {
    pub(super) name: &'a str,
    labels: &'a str,
    pub(super) value: f64,
}

/// The series of `text` whose names start with `prefix` and are `wanted`. Names come without the prefix.
///
/// An engine with eight ranks has thousands of series, so labels and values are parsed only after the name matched.
pub(super) fn select<'a>(
    text: &'a str,
    prefix: &'a str,
    wanted: impl Fn(&str) -> bool,
) -> impl Iterator<Item = Series<'a>> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', text.as_bytes()).chain([text.len()]).filter_map(move |end| {
        let line = text.get(std::mem::replace(&mut start, end + 1)..end)?.strip_prefix(prefix)?;
        let name = line.get(..memchr::memchr2(b'{', b' ', line.as_bytes())?)?;
        wanted(name).then(|| Series::parse(line))?
    })
}

/// The values of all series of one metric. This is faster than [`select`], because it skips from match to match.
pub(super) fn values<'a>(text: &'a str, name: &'a str) -> impl Iterator<Item = f64> {
    memchr::memmem::find_iter(text.as_bytes(), name).filter_map(move |start| {
        let (before, rest) = text.split_at_checked(start)?;
        let starts_line = before.is_empty() || before.ends_with('\n');
        if !starts_line {
            return None;
        }
        let line = rest.lines().next()?;
        Series::parse(line).filter(|series| series.name == name).map(|series| series.value)
    })
}

impl<'a> Series<'a> {
    fn parse(line: &'a str) -> Option<Self> {
        let (name, labels, rest) = match line.split_once('{') {
            // A label's value may contain a brace, so split at the last one. The sample's value follows it.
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

    /// The upper bound of a histogram's bucket.
    pub(super) fn bound(&self) -> Option<f64> {
        self.label("le")?.parse().ok()
    }

    /// The value of a label, not unescaped.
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
