//! Generates the page of commands from the program's help.

use std::{collections::BTreeMap, iter, os::unix::process::CommandExt as _};

use tollgate::arguments::CommandLine;

use crate::harness::{host::succeeded, tollgate};

const INTRODUCTION: &str = "\
# Commands

This page is generated from `tollgate --help` and from the help of each command. The
[shared options](#shared-options) are listed once, and under a command only if they differ there.
";
/// The headings in the help whose options several commands share.
const SHARED: [&str; 2] = ["Connection", "Log format"];
const WIDTH: usize = 100;
/// The column at which an option's description starts.
const INDENT: usize = 26;

/// An option or argument, and its description.
type Row<'a> = (&'a str, &'a str);

#[test]
fn the_page_of_commands_is_current() {
    super::generated_pages::assert_current("docs/reference/commands.md", &page());
}

fn page() -> String {
    let overview = help("");
    let helps = Vec::from_iter(
        commands(&overview)
            .into_iter()
            .map(|name| (help(&name), name)),
    );
    let shared = BTreeMap::from(SHARED.map(|heading| {
        let sections = helps.iter().flat_map(|(help, _)| help.split("\n\n"));
        let sections = sections.filter(|section| heading_of(section) == Some(heading));
        (
            heading,
            most_common(&Vec::from_iter(sections.flat_map(rows))),
        )
    }));
    let lists = shared.iter().map(|(heading, rows)| list(heading, rows));
    let mut page = format!(
        "{INTRODUCTION}\n{}\n## Shared options\n\n{}",
        block([overview]),
        block(lists)
    );
    for (help, name) in &helps {
        let sections = help.split("\n\n");
        let sections = sections.filter_map(|section| shorten(section, &shared));
        page.push_str(&format!("\n## {name}\n\n{}", block(sections)));
    }
    page
}

/// The help of a command, in its compact form. Variables would change the defaults that it shows.
fn help(command: &str) -> String {
    let mut program = tollgate();
    program.arg0("tollgate").env_clear();
    program.args(command.split_whitespace()).arg("-h");
    succeeded(&program.output().unwrap()).trim_end().to_owned()
}

/// The commands that have no subcommands, such as `keys show`, in the order of the overview.
fn commands(overview: &str) -> Vec<String> {
    let parser = CommandLine::parser();
    let mut commands = Vec::from_iter(parser.get_subcommands());
    commands.sort_by_key(|command| overview.find(&format!("\n  {} ", command.get_name())));
    let mut names = Vec::new();
    for command in commands {
        let name = command.get_name();
        let subcommands = command.get_subcommands();
        names.extend(subcommands.map(|subcommand| format!("{name} {}", subcommand.get_name())));
        names.extend((!command.has_subcommands()).then(|| name.to_owned()));
    }
    names
}

/// The heading of a section that lists options or arguments.
fn heading_of(section: &str) -> Option<&str> {
    let (heading, _) = section.split_once(":\n")?;
    (SHARED.contains(&heading) || ["Arguments", "Options"].contains(&heading)).then_some(heading)
}

/// clap puts each description beside its option, or on the next line if the options are long.
fn rows(section: &str) -> impl Iterator<Item = Row<'_>> {
    let mut lines = section.lines().skip(1).map(str::trim);
    iter::from_fn(move || {
        let line = lines.next()?;
        Some(match line.split_once("  ") {
            Some((option, description)) => (option, description.trim()),
            None => (line, lines.next().expect(line)),
        })
    })
}

/// The most common row of each flag.
fn most_common<'a>(all: &[Row<'a>]) -> Vec<Row<'a>> {
    let count = |row: &Row<'_>| all.iter().filter(|other| *other == row).count();
    let mut common: Vec<Row<'a>> = Vec::new();
    for row in all {
        match common.iter_mut().find(|known| flag(known) == flag(row)) {
            Some(known) if count(row) > count(known) => *known = *row,
            Some(_) => {}
            None => common.push(*row),
        }
    }
    common
}

fn flag<'a>(row: &Row<'a>) -> &'a str {
    row.0.split_once(' ').map_or(row.0, |(flag, _)| flag)
}

/// Leaves out `--help` and the shared options. `None` if nothing remains of the section.
fn shorten(section: &str, shared: &BTreeMap<&str, Vec<Row<'_>>>) -> Option<String> {
    let Some(heading) = heading_of(section) else {
        return Some(section.to_owned());
    };
    let mut own = Vec::from_iter(rows(section).filter(|(option, _)| *option != "-h, --help"));
    let Some(common) = shared.get(heading) else {
        return (!own.is_empty()).then(|| list(heading, &own));
    };
    let absent = common.iter().map(flag);
    let absent = Vec::from_iter(absent.filter(|name| !own.iter().any(|row| flag(row) == *name)));
    own.retain(|row| !common.iter().any(|known| known == row));
    for (_, description) in &mut own {
        *description = description.split(" [env: ").next().unwrap();
    }
    let mut text = format!("{heading}: the shared options");
    if !absent.is_empty() {
        text.push_str(&format!(", without {}", absent.join(" and ")));
    }
    text.extend(own.iter().map(wrap));
    Some(text)
}

fn list(heading: &str, rows: &[Row<'_>]) -> String {
    format!("{heading}:{}", String::from_iter(rows.iter().map(wrap)))
}

/// The lines of a row, each after a line break.
fn wrap((option, description): &Row<'_>) -> String {
    let mut text = String::new();
    let mut line = format!("  {option} ");
    for (index, word) in description.split(' ').enumerate() {
        let is_full = match index {
            0 => line.len() >= INDENT,
            _ => line.len() + word.len() >= WIDTH,
        };
        if is_full {
            text.extend(["\n", line.trim_end()]);
            line.clear();
        }
        line = format!("{line:width$} {word}", width = INDENT - 1);
    }
    format!("{text}\n{line}")
}

fn block(sections: impl IntoIterator<Item = String>) -> String {
    format!("```text\n{}\n```\n", Vec::from_iter(sections).join("\n\n"))
}
