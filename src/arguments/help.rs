//! The text of `tollgate --help`, which lists the commands by job. clap has headings only for flags.

use clap::Command;

use super::details::PROGRAM;

const GROUPS: [(&str, &[&str]); 6] = [
    ("Run nodes", &["dev", "node"]),
    ("Try limits", &["check", "policies", "backtest", "replay"]),
    (
        "Watch a cluster",
        &["status", "top", "tap", "events", "bans", "health", "wait"],
    ),
    (
        "Change a cluster",
        &["keys", "overrides", "switch", "members"],
    ),
    ("Read logs and event files", &["follow", "usage"]),
    (
        "Set up and measure",
        &["keygen", "certs", "bench", "completions"],
    ),
];

const START: &str = "\
Start with `tollgate dev`, which runs three nodes on this machine, and then try
`tollgate check ip=203.0.113.7` in another terminal.
`tollgate help COMMAND` describes a command.";

pub(super) fn group_commands(parser: Command) -> Command {
    let styles = parser.get_styles();
    let (header, literal) = (styles.get_header(), styles.get_literal());
    let names = parser.get_subcommands().map(Command::get_name);
    let width = names.map(str::len).max().unwrap_or_default();
    let row = |name: &&str| {
        let about = parser.find_subcommand(name)?.get_about()?;
        Some(format!("  {literal}{name:width$}{literal:#}  {about}\n"))
    };
    let groups = GROUPS.map(|(heading, names)| {
        let rows: String = names.iter().filter_map(row).collect();
        format!("{header}{heading}:{header:#}\n{rows}")
    });
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}\n{header}Options:{header:#}\n{{options}}\n\n{PROGRAM}\n\n{START}",
        groups.join("\n")
    );
    parser.help_template(template)
}
