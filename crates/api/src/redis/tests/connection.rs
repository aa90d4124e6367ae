//! Oversized, truncated and slow input, backpressure and shutdown.

use std::time::Duration;

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    time::{sleep, timeout},
};

use super::{FakeLimiter, RedisConfig, Server, replies};
use crate::{
    front_end::{BudgetExhausted, FrontEnd as _, RequestBudget, Stage, Unauthenticated},
    token::Token,
};

const SECOND: Duration = Duration::from_secs(1);

#[tokio::test(start_paused = true)]
async fn a_bad_header_closes_the_connection_at_once() {
    let server = Server::new();
    for (input, cause) in [
        ("*65\r\n", "the command has more than 64 arguments"),
        ("*x", "invalid multibulk length"),
        ("*1\r\n$-1\r\n", "invalid bulk length"),
        ("*1\r\n$999999999999999999999", "invalid bulk length"),
        ("*1\r\n$65536\r\n", "the command exceeds 64 KiB"),
        (&"x".repeat(200_000), "the command exceeds 64 KiB"),
        ("*1\r\n*", "expected '$', got '*'"),
        ("*1\r\n$1\r\nabc", "expected CRLF after a bulk string"),
    ] {
        let mut client = server.send(&format!("PING\n{input}")).await;
        let reply = timeout(SECOND, replies(&mut client)).await.unwrap();
        assert_eq!(reply, format!("+PONG|-ERR Protocol error: {cause}|"));
    }
}

#[tokio::test(start_paused = true)]
async fn http_requests_and_truncated_commands_count_nothing() {
    let server = Server::new();
    for input in [
        "POST / HTTP/1.1\r\n\r\nCL.THROTTLE k 1 1 1\r\n",
        "host: example\r\n\r\nCL.THROTTLE k 1 1 1\r\n",
        "CL.THROTTLE k 1 1 1",
    ] {
        assert_eq!(server.exchange(input).await, "");
    }
    assert_eq!(server.limiter_calls(), 0);
}

#[tokio::test(start_paused = true)]
async fn each_command_has_ten_seconds_and_idling_is_free() {
    let server = Server::new();
    let mut client = server.send("PING\n").await;
    for (pause, piece) in [
        (86_400, "PI"),
        (9, "NG\nPI"),
        (9, "NG\nP"),
        (5, "I"),
        (4, "N"),
    ] {
        sleep(pause * SECOND).await;
        client.write_all(piece.as_bytes()).await.unwrap();
    }
    let reply = timeout(2 * SECOND, replies(&mut client)).await.unwrap();
    assert!(
        reply.starts_with("+PONG|+PONG|+PONG|-ERR Protocol error: timed out"),
        "{reply}"
    );
}

#[tokio::test(start_paused = true)]
async fn unread_replies_stop_the_reading_and_finally_the_connection() {
    let server = Server::new();
    let command = format!("ECHO {}\n", "x".repeat(1015));
    for reads_later in [true, false] {
        let (mut client, mut sent) = (server.send("").await, 0);
        while timeout(SECOND, client.write_all(command.as_bytes()))
            .await
            .is_ok()
        {
            sent += 1;
            assert!(sent < 1100, "more than 1 MiB of replies is buffered");
        }
        assert!(sent >= 1024);
        sleep(60 * SECOND).await;
        if reads_later {
            client.shutdown().await.unwrap();
            assert_eq!(replies(&mut client).await.matches("$1015|").count(), sent);
        }
        timeout(20 * SECOND, server.stage.closed()).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_drain_closes_between_replies() {
    let server = Server::new();
    let mut idle = server.send("").await;
    let mut busy = server.send(&"PING\n".repeat(2000)).await;
    sleep(SECOND).await;
    server.stage.send_replace(Stage::Draining);
    assert_eq!(replies(&mut idle).await, "");
    assert_eq!(replies(&mut busy).await, "+PONG|".repeat(2000));
    timeout(SECOND, server.stage.closed()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn connections_that_never_authenticate_are_evicted_or_time_out() {
    let config = RedisConfig {
        token: Some(Token::new("a-long-enough-token").unwrap()),
        unauthenticated: Unauthenticated::new(1),
        ..RedisConfig::default()
    };
    let server = Server::with(config, FakeLimiter::default());
    let mut known = server.send("AUTH a-long-enough-token\n").await;
    sleep(SECOND).await;
    let mut evicted = server.send("").await;
    let mut guessing = server.send("").await;
    assert_eq!(timeout(SECOND, replies(&mut evicted)).await.unwrap(), "");
    sleep(9 * SECOND).await;
    guessing.write_all(b"AUTH wrong\n").await.unwrap();
    let reply = timeout(2 * SECOND, replies(&mut guessing)).await.unwrap();
    assert!(reply.starts_with("-WRONGPASS"), "{reply}");
    sleep(3600 * SECOND).await;
    known.write_all(b"PING\nQUIT\n").await.unwrap();
    assert_eq!(replies(&mut known).await, "+OK|+PONG|+OK|");
}

#[tokio::test(start_paused = true)]
async fn commands_transactions_and_unread_replies_draw_on_the_request_budget() {
    let budget = RequestBudget::new(64 << 10);
    let config = RedisConfig {
        budget: budget.clone(),
        ..RedisConfig::default()
    };
    let server = Server::with(config, FakeLimiter::default());
    let echo = |length| format!("ECHO {}\n", "x".repeat(length));
    let mut slow = server
        .send(&format!("MULTI\n{}", echo(3000).repeat(20)))
        .await;
    sleep(SECOND).await;
    assert_eq!(budget.used_bytes(), 64 << 10);

    let refusal = format!("-ERR {BudgetExhausted}|");
    assert_eq!(server.exchange(&echo(9000)).await, refusal);
    let aborted = server
        .exchange(&format!("MULTI\n{}EXEC\n", echo(3000).repeat(2)))
        .await;
    assert!(
        aborted.starts_with(&format!("+OK|+QUEUED|{refusal}-EXECABORT")),
        "{aborted}"
    );
    assert_eq!(server.exchange("PING\n").await, "+PONG|");
    let (mut deaf, command, mut sent) = (server.send("").await, echo(1018), 0);
    while timeout(SECOND, deaf.write_all(command.as_bytes()))
        .await
        .is_ok()
    {
        sent += 1;
        assert!(sent < 20, "the node keeps reading");
    }
    deaf.shutdown().await.unwrap();
    assert_eq!(replies(&mut deaf).await.matches("$1018|").count(), sent);

    let reply = timeout(10 * SECOND, replies(&mut slow)).await.unwrap();
    assert!(reply.contains("timed out"), "{reply}");
    assert_eq!(budget.used_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn replies_leave_a_stream_that_buffers_as_tls_does() {
    let server = Server::new();
    // The reply is longer than the pipe, so the first flush cannot complete.
    let (mut client, stream) = tokio::io::duplex(4);
    let (stream, stage) = (tokio::io::BufWriter::new(stream), server.stage.subscribe());
    tokio::spawn(server.redis.serve_connection(stream, server.origin, stage));
    client.write_all(b"PING\n").await.unwrap();
    let mut reply = [0; 7];
    let read = timeout(SECOND, client.read_exact(&mut reply)).await;
    read.expect("the reply stayed in the buffer").unwrap();
    assert_eq!(&reply, b"+PONG\r\n");
}
