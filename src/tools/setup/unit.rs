//! Adapts the embedded systemd unit to paths other than the package's.

use std::path::Path;

use super::bundle::UNIT;
use super::{CONFIG_FILE, Setup};

/// The paths in the packaged unit.
const PROGRAM: &str = "/usr/bin/seam-agent";
const CONFIG: &str = "/etc/seam/agent.toml";
const STATE: &str = "/var/lib/seam";

impl Setup {
    /// The text of a systemd unit that runs `program` with this setup's configuration. `data_dir` is the value of
    /// `node.data_dir` in that configuration.
    #[must_use]
    pub fn unit(&self, program: &Path, data_dir: &Path) -> String {
        let program = quote(program);
        let config = quote(&self.dir.join(CONFIG_FILE)).replace('$', "$$");
        let place = if is_hidden(&self.dir) {
            "This unit hides this directory from the agent; for a service, rerun with --out /etc/seam."
        } else {
            "This unit uses the configuration in the same directory."
        };
        let line = |line: &str| match line.split_once('=') {
            Some(("ExecStart", command)) => {
                let options = command.split_once(CONFIG).map_or("", |(_, options)| options);
                format!("ExecStart={program} --config {config}{options}\n")
            }
            Some(("ExecReload", command)) => format!("ExecReload={}\n", command.replacen(PROGRAM, &program, 1)),
            Some(("ReadWritePaths", _)) if !data_dir.starts_with(STATE) => format!("{line} {}\n", quote(data_dir)),
            _ if line.contains(PROGRAM) => format!("# Written by `seamctl init`. {place}\n"),
            _ => format!("{line}\n"),
        };
        UNIT.lines().map(line).collect()
    }
}

/// Whether the unit's sandbox hides `path` from the agent.
#[must_use]
pub fn is_hidden(path: &Path) -> bool {
    ["/home", "/root", "/tmp", "/var/tmp"].iter().any(|hidden| path.starts_with(hidden))
}

/// Quotes and escapes a path for a unit file.
fn quote(path: &Path) -> String {
    let text = path.display().to_string().replace('%', "%%");
    if text.chars().all(|letter| letter.is_ascii_alphanumeric() || "/._-".contains(letter)) {
        return text;
    }
    format!("\"{}\"", text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n").replace('\r', r"\r"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::text::tests::decode_host;

    fn changed(unit: &str) -> Vec<&str> {
        unit.lines().filter(|line| !line.starts_with('#') && !UNIT.lines().any(|known| known == *line)).collect()
    }

    #[test]
    fn the_default_paths_give_the_packaged_unit() {
        assert!(changed(&decode_host().unit(Path::new(PROGRAM), Path::new(STATE))).is_empty());
    }

    #[test]
    fn special_characters_in_paths_are_escaped() {
        let setup = Setup { dir: "/srv/a \"b\"\n100% $x".into(), ..decode_host() };
        let unit = setup.unit(Path::new("/opt/bin/seam-agent"), Path::new("/srv/my data"));
        let run = r#"/opt/bin/seam-agent --config "/srv/a \"b\"\n100%% $$x/agent.toml""#;
        let expected = [
            format!("ExecStart={run} --log-format json"),
            "ExecReload=/opt/bin/seam-agent --reload $MAINPID".to_owned(),
            "ReadWritePaths=/dev/shm \"/srv/my data\"".to_owned(),
        ];
        assert_eq!(changed(&unit), expected);
    }
}
