//! The systemd unit that comes with the programs, for other places than the package's.

use std::path::Path;

use super::bundle::UNIT;
use super::{CONFIG_FILE, Setup};

/// The places that the unit names.
const PROGRAM: &str = "/usr/bin/seam-agent";
const CONFIG: &str = "/etc/seam/agent.toml";
const STATE: &str = "/var/lib/seam";

impl Setup {
    /// The unit that runs `program` on this configuration, whose `node.data_dir` is `data_dir`.
    #[must_use]
    pub fn unit(&self, program: &Path, data_dir: &Path) -> String {
        let (program, config) = (word(program), word(&self.dir.join(CONFIG_FILE)).replace('$', "$$"));
        let place = match is_hidden(&self.dir) {
            true => "It hides this folder from the agent: for a service, repeat that with --out /etc/seam.",
            false => "It is for the configuration beside it.",
        };
        let line = |line: &str| match line.split_once('=') {
            Some(("ExecStart", command)) => {
                let options = command.split_once(CONFIG).map_or("", |(_, options)| options);
                format!("ExecStart={program} --config {config}{options}\n")
            }
            Some(("ExecReload", command)) => format!("ExecReload={}\n", command.replacen(PROGRAM, &program, 1)),
            Some(("ReadWritePaths", _)) if !data_dir.starts_with(STATE) => format!("{line} {}\n", word(data_dir)),
            _ if line.contains(PROGRAM) => format!("# Written by `seamctl init`. {place}\n"),
            _ => format!("{line}\n"),
        };
        UNIT.lines().map(line).collect()
    }
}

/// Whether the unit keeps an agent from seeing `path`.
#[must_use]
pub fn is_hidden(path: &Path) -> bool {
    ["/home", "/root", "/tmp", "/var/tmp"].iter().any(|hidden| path.starts_with(hidden))
}

/// A path as one word of a unit's line.
fn word(path: &Path) -> String {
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
    fn the_usual_places_give_the_unit_of_the_package() {
        assert!(changed(&decode_host().unit(Path::new(PROGRAM), Path::new(STATE))).is_empty());
    }

    #[test]
    fn any_path_stays_one_word_of_its_line() {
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
