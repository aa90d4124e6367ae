//! The replies to each command.

use std::sync::atomic::Ordering;

use super::{FakeLimiter, Server};
use crate::{front_end::Origin, redis::RedisConfig, token::Token};

const TOKEN: &str = "a-token-for-redis";

/// The first word of each line.
fn kinds(replies: &str) -> String {
    let words = replies
        .split_terminator('|')
        .map(|line| line.split(' ').next().unwrap());
    words.collect::<Vec<_>>().join(" ")
}

fn config(token: Option<&str>, open_refunds: bool) -> RedisConfig {
    let token = token.map(|text| Token::new(text).unwrap());
    RedisConfig {
        token,
        open_refunds,
        ..RedisConfig::default()
    }
}

#[tokio::test(start_paused = true)]
async fn throttle_replies_with_five_integers() {
    let server = Server::new();
    for (arguments, expected) in [
        ("k 5 20 60", ":0|:6|:5|:-1|:3"),
        ("k 5 20 60 6", ":1|:6|:5|:3|:3"),
        ("k 5 20 60 7", ":1|:6|:5|:-1|:3"),
        ("k 5 20 60 5", ":0|:6|:0|:-1|:18"),
        ("k 5 20 60 0", ":0|:6|:0|:-1|:18"),
        ("k 5 20 61 0", ":0|:6|:6|:-1|:0"),
        ("fast 9 5000 1", ":0|:10|:9|:-1|:1"),
        ("slow 0 1 316224000", ":0|:1|:0|:-1|:316224000"),
    ] {
        let reply = server
            .exchange(&format!("cl.Throttle {arguments}\r\n"))
            .await;
        assert_eq!(reply, format!("*5|{expected}|"), "{arguments}");
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_names_its_cause_and_keeps_the_connection() {
    let server = Server::new();
    for (command, cause) in [
        ("CL.THROTTLE k 1 1", "usage: cl.throttle key"),
        ("CL.THROTTLE k 1 1 1 1 1", "usage: cl.throttle key"),
        ("CL.THROTTLE k 1.5 1 1", "'1.5'"),
        ("CL.THROTTLE k -1 1 1", "max_burst"),
        ("CL.THROTTLE k 9007199254740992 1 1", "max_burst"),
        ("CL.THROTTLE k 1 0 1", "count"),
        ("CL.THROTTLE k 1 18446744073709551617 1", "count"),
        ("CL.THROTTLE k 1 1 0", "period"),
        ("CL.THROTTLE k 1 1 316224001", "period"),
        ("CL.THROTTLE k 1 1 1 -9007199254740993", "quantity"),
        ("CL.THROTTLE k 1 1 1 -", "quantity"),
        ("GET k", "unknown command 'GET'"),
        ("*1\r\n$6\r\n\r\n+OK\x1b", r"'\r\n+OK\x1b'"),
        (&"x".repeat(5000), "x...'"),
        ("SELECT 1", "DB index"),
        ("HELLO 4", "-NOPROTO"),
        ("HELLO 3 AUTH default", "'AUTH'"),
        ("AUTH secret", "no password is set"),
        ("AUTH admin secret", "-WRONGPASS"),
        ("EVAL script 1 k", "use CL.THROTTLE"),
        ("CLIENT MAINT_NOTIFICATIONS on", "'MAINT_NOTIFICATIONS'"),
        ("EXEC", "EXEC without MULTI"),
    ] {
        let reply = server
            .exchange(&format!("{command}\r\nCLIENT GETNAME\r\n"))
            .await;
        let (error, rest) = reply.split_once('|').unwrap();
        assert!(error.starts_with('-') && error.contains(cause), "{error}");
        assert_eq!(rest, "$-1|");
    }
    assert_eq!(server.limiter_calls(), 0);
}

#[tokio::test(start_paused = true)]
async fn without_a_token_the_default_user_has_any_password_and_gains_nothing() {
    let server = Server::new();
    for (login, start) in [("AUTH", "+OK|"), ("HELLO 3 AUTH", "%7|")] {
        let reply = server
            .exchange(&format!(
                "{login} default leftover\nCL.THROTTLE k 1 1 1 -1\n"
            ))
            .await;
        assert!(
            reply.starts_with(start) && reply.contains("-NOPERM"),
            "{reply}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_pipeline_is_one_call_and_keeps_its_order() {
    let server = Server::new();
    assert_eq!(
        server
            .exchange("ECHO a\nCL.THROTTLE k 0 1 9\n\nPING\nCL.THROTTLE k 0 1 9\nQUIT\nPING\n")
            .await,
        "$1|a|*5|:0|:1|:0|:-1|:9|+PONG|*5|:1|:1|:0|:9|:9|+OK|"
    );
    assert_eq!(server.limiter_calls(), 1);
}

#[tokio::test(start_paused = true)]
async fn hello_switches_the_encoding_of_maps_and_null() {
    let server = Server::new();
    for (version, start, end) in [(2, "*14|", "|$-1|*0|"), (3, "%7|", "|_|%0|")] {
        let reply = server
            .exchange(&format!("HELLO {version}\nCLIENT GETNAME\nCOMMAND DOCS\n"))
            .await;
        assert!(reply.starts_with(start) && reply.ends_with(end), "{reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_transaction_runs_only_at_a_successful_exec() {
    let server = Server::new();
    let begin = "MULTI\nCL.THROTTLE k 0 1 9\n";
    let large = format!("ECHO {}\n", "x".repeat(60_000));
    for (rest, end) in [
        (String::new(), "+OK +QUEUED"),
        ("DISCARD\nPING\n".to_owned(), "+OK +PONG"),
        (
            "GET k\nPING\nEXEC\nPING\n".to_owned(),
            "-ERR +QUEUED -EXECABORT +PONG",
        ),
        ("PING\n".repeat(1000) + "EXEC\n", "+QUEUED -ERR -EXECABORT"),
        (large.repeat(18) + "EXEC\n", "+QUEUED -ERR -EXECABORT"),
    ] {
        let reply = kinds(&server.exchange(&format!("{begin}{rest}")).await);
        assert!(reply.ends_with(end), "{reply}");
    }
    let reply = server
        .exchange(&format!("{begin}MULTI\nSELECT 1\nEXEC\nPING\n"))
        .await;
    assert_eq!(
        kinds(&reply),
        "+OK +QUEUED -ERR +QUEUED *2 *5 :0 :1 :0 :-1 :9 -ERR +PONG"
    );
    let reply = server
        .exchange(&format!("MULTI\n{}PING\nEXEC\n", large.repeat(3)))
        .await;
    assert!(reply.ends_with("x|+PONG|"));
}

#[tokio::test(start_paused = true)]
async fn nothing_runs_without_the_token() {
    let server = Server::with(config(Some(TOKEN), true), FakeLimiter::default());
    let attempts = "PING\nMULTI\nCL.THROTTLE k 1 1 1\nCL.THROTTLE k 1 1 1 -1\n";
    for (login, error) in [
        ("HELLO 3", "-NOAUTH"),
        ("AUTH a-token-for-rediz", "-WRONGPASS"),
        ("HELLO 3 AUTH default wrong", "-WRONGPASS"),
        (&format!("AUTH admin {TOKEN}"), "-WRONGPASS"),
    ] {
        let reply = server.exchange(&format!("{login}\n{attempts}")).await;
        assert_eq!(kinds(&reply), format!("{error}{}", " -NOAUTH".repeat(4)));
    }
    assert_eq!(server.limiter_calls(), 0);
    for login in ["AUTH", "AUTH default", "HELLO 3 SETNAME n AUTH default"] {
        let reply = server.exchange(&format!("{login} {TOKEN}\nPING\n")).await;
        assert!(reply.ends_with("|+PONG|"), "{reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn refunds_need_a_trusted_caller() {
    for (config, origin, refunds) in [
        (config(None, false), None, 0),
        (config(None, false), Some(Origin::UNIX_SOCKET), 1),
        (config(None, true), None, 1),
        (config(Some(TOKEN), false), None, 1),
    ] {
        let mut server = Server::with(config, FakeLimiter::default());
        server.origin = origin.unwrap_or(server.origin);
        let reply = server
            .exchange(&format!("AUTH {TOKEN}\nCL.THROTTLE k 1 1 1 -1\n"))
            .await;
        assert_eq!(server.limiter.refunds.load(Ordering::Relaxed), refunds);
        assert_eq!(reply.contains("-NOPERM"), refunds == 0, "{reply}");
    }
}

#[tokio::test(start_paused = true)]
async fn throttle_obeys_inline_limits_and_the_shadow_switch() {
    let limiter = FakeLimiter {
        allows_inline_limits: false,
        ..FakeLimiter::default()
    };
    let server = Server::with(RedisConfig::default(), limiter);
    let reply = server.exchange("CL.THROTTLE k 0 1 9\n").await;
    assert!(reply.starts_with("-NOPERM") && reply.contains("inline_limits"));
    assert_eq!(server.limiter_calls(), 0);

    let limiter = FakeLimiter {
        is_shadow: true,
        ..FakeLimiter::default()
    };
    let server = Server::with(RedisConfig::default(), limiter);
    let reply = server.exchange(&"CL.THROTTLE k 0 1 9\n".repeat(2)).await;
    assert_eq!(reply, "*5|:0|:1|:0|:-1|:9|".repeat(2));
}
