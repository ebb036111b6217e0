//! The top-level `--help`, with the commands in groups. Clap has headings for options, but not for subcommands.

use std::fmt::Write as _;

use clap::Command;

/// Every command, in the order in which the help lists them. Everyday commands come first.
const GROUPS: [(&str, &str); 3] = [
    (
        "Operate",
        "status top why explain engines check decisions members paths drain undrain take-out put-back mode lease route",
    ),
    ("Set up and run", "demo init doctor secret certs files mock-engine load completions"),
    ("Analyse", "timeline journal replay compare decide simulate experiments evaluate"),
];

/// Replaces the flat list of commands in the help of `cli`.
pub(crate) fn with_groups(cli: Command) -> Command {
    let mut template = "{about}\n\n{usage-heading} {usage}\n\n".to_owned();
    let style = *cli.get_styles().get_header();
    for (heading, names) in GROUPS {
        let rows = names
            .split(' ')
            .filter_map(|name| Some(Command::new(name).about(cli.find_subcommand(name)?.get_about()?.clone())));
        let list = Command::new("group").disable_help_subcommand(true).max_term_width(100).subcommands(rows);
        let list = list.help_template("{subcommands}").render_help();
        _ = writeln!(template, "{style}{heading}:{style:#}\n{}", list.ansi());
    }
    _ = write!(template, "{style}Options:{style:#}\n{{options}}{{after-help}}");
    cli.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let cli = crate::Cli::command();
        let mut commands = Vec::from_iter(cli.get_subcommands().map(Command::get_name));
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.split(' ')));
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
