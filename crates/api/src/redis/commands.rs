//! The command table, and the commands that describe the server: `COMMAND` and `INFO`.

use std::ops::RangeInclusive;

use super::{
    reader::MAX_ARGUMENTS,
    reply::{CommandError, Quoted, Replies, Version},
};

/// The Redis release whose connection commands are imitated. Clients enable features by it.
pub(super) const REDIS_VERSION: &str = "7.2.0";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Throttle,
    Auth,
    Client,
    Command,
    Discard,
    Echo,
    Exec,
    Hello,
    Info,
    Multi,
    Ping,
    Quit,
    Select,
}

#[derive(Debug)]
pub(super) struct Command {
    pub(super) kind: Kind,
    name: &'static str,
    /// The number of arguments after the name.
    arity: RangeInclusive<usize>,
    /// The usage text after the name.
    parameters: &'static str,
}

#[rustfmt::skip]
static COMMANDS: [Command; 13] = [
    Command::new(Kind::Throttle, "cl.throttle", 4..=5, " key max_burst count period [quantity]"),
    Command::new(Kind::Auth, "auth", 1..=2, " [default] token"),
    Command::new(Kind::Client, "client", 1..=MAX_ARGUMENTS, " ID|GETNAME|SETNAME|SETINFO"),
    Command::new(Kind::Command, "command", 0..=MAX_ARGUMENTS, " [COUNT|DOCS|INFO]"),
    Command::new(Kind::Discard, "discard", 0..=0, ""),
    Command::new(Kind::Echo, "echo", 1..=1, " text"),
    Command::new(Kind::Exec, "exec", 0..=0, ""),
    Command::new(Kind::Hello, "hello", 0..=6, " [version [AUTH default token] [SETNAME name]]"),
    Command::new(Kind::Info, "info", 0..=MAX_ARGUMENTS, " [section ...]"),
    Command::new(Kind::Multi, "multi", 0..=0, ""),
    Command::new(Kind::Ping, "ping", 0..=1, " [text]"),
    Command::new(Kind::Quit, "quit", 0..=MAX_ARGUMENTS, ""),
    Command::new(Kind::Select, "select", 1..=1, " 0"),
];

impl Command {
    const fn new(
        kind: Kind,
        name: &'static str,
        arity: RangeInclusive<usize>,
        parameters: &'static str,
    ) -> Self {
        Self {
            kind,
            name,
            arity,
            parameters,
        }
    }

    pub(super) fn named(name: &[u8]) -> Option<&'static Self> {
        COMMANDS.iter().find(|command| is(name, command.name))
    }

    pub(super) fn check_arity(&self, arguments: usize) -> Result<(), CommandError> {
        if self.arity.contains(&arguments) {
            return Ok(());
        }
        Err(CommandError::ArgumentCount {
            name: self.name,
            parameters: self.parameters,
        })
    }

    /// Writes the ten-element entry of Redis 7.
    fn describe(&self, replies: &mut Replies) {
        // Redis counts the name, and negates a minimum.
        let least = self.arity.start().cast_signed() + 1;
        let is_exact = self.arity.start() == self.arity.end();
        replies.array(10).bulk(self.name.as_bytes());
        replies.integer(if is_exact { least } else { -least });
        let (flag, key) = if self.kind == Kind::Throttle {
            ("write", 1)
        } else {
            ("fast", 0)
        };
        replies.array(1).simple(flag);
        // First key, last key and step; then ACL categories, tips, key specifications and subcommands.
        replies.integer(key).integer(key).integer(key);
        replies.array(0).array(0).array(0).array(0);
    }
}

/// Whether an argument is this keyword, in any letter case.
pub(super) fn is(argument: &[u8], keyword: &str) -> bool {
    argument.eq_ignore_ascii_case(keyword.as_bytes())
}

/// The commands with which rate limiters count in a real Redis.
#[rustfmt::skip]
const DATA_COMMANDS: [&str; 36] = [
    "DECR", "DECRBY", "DEL", "EVAL", "EVALSHA", "EXISTS", "EXPIRE", "EXPIREAT", "FCALL", "GET", "GETEX", "HGET",
    "HGETALL", "HINCRBY", "HMGET", "HMSET", "HSET", "INCR", "INCRBY", "INCRBYFLOAT", "INCREX", "LPUSH", "MGET",
    "PEXPIRE", "PSETEX", "PTTL", "SCRIPT", "SET", "SETEX", "SETNX", "TTL", "WATCH", "ZADD", "ZCARD", "ZCOUNT",
    "ZREMRANGEBYSCORE",
];

/// The name of an unknown command, if it shows that its client expects to store counters.
pub(super) fn data_command(name: &[u8], arguments: &[&[u8]]) -> Option<&'static str> {
    // StackExchange.Redis reads this key whenever it connects.
    let is_handshake = arguments == [b"__Booksleeve_TieBreak"];
    let known = DATA_COMMANDS.into_iter().find(|known| is(name, known));
    known.filter(|_| !is_handshake)
}

/// `COMMAND [COUNT | DOCS ... | INFO ...]`.
pub(super) fn command<'r>(
    arguments: &[&[u8]],
    version: Version,
    replies: &'r mut Replies,
) -> Result<&'r mut Replies, CommandError> {
    let names = match arguments {
        [] => arguments,
        [word, names @ ..] if is(word, "info") => names,
        [word] if is(word, "count") => return Ok(replies.integer(COMMANDS.len())),
        [word, ..] if is(word, "docs") => return Ok(replies.map(version, 0)),
        [word, ..] => return Err(CommandError::UnknownSubcommand(Quoted::new(word))),
    };
    let commands: Vec<_> = match names {
        [] => COMMANDS.iter().map(Some).collect(),
        names => names.iter().map(|name| Command::named(name)).collect(),
    };
    replies.array(commands.len());
    for command in commands {
        if let Some(command) = command {
            command.describe(replies);
        } else {
            replies.null(version);
        }
    }
    Ok(replies)
}

/// The text of `INFO [section ...]`.
pub(super) fn info(wanted: &[&[u8]]) -> String {
    let is_named = |section| wanted.iter().any(|word| is(word, section));
    let wants_all = wanted.is_empty() || ["all", "default", "everything"].into_iter().any(is_named);
    let server = format!(
        "redis_version:{REDIS_VERSION}\r\nredis_mode:standalone\r\ntollgate_version:{}",
        env!("CARGO_PKG_VERSION")
    );
    let sections = [
        ("Server", server.as_str()),
        ("Persistence", "loading:0"),
        ("Replication", "role:master"),
    ];
    let sections: Vec<_> = sections
        .into_iter()
        .filter(|(name, _)| wants_all || is_named(name))
        .map(|(name, lines)| format!("# {name}\r\n{lines}\r\n"))
        .collect();
    sections.join("\r\n")
}
