//! Benchmarks the `tollgate` binary against baseline servers, on one machine in one run.
//!
//! The portable figures are ratios: Tollgate's CPU time per request over that of a bare server that transfers
//! as many bytes. Servers run on one core and the load on another. Tollgate runs as a child process; only
//! its load generators are linked.

mod arguments;
mod baseline;
mod bench;
mod cluster;
mod cpu;
mod grpc;
mod paired;
mod report;
mod server;

use std::process::ExitCode;

use clap::Parser;

use self::arguments::{Arguments, Role};

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let done = match arguments.role {
        None => bench::run(&arguments.bench),
        Some(Role::Grpc) => grpc::run(&arguments.bench),
        Some(Role::BaselineGrpc) => grpc::baseline::run(),
        Some(Role::BaselineHttp(options)) => baseline::http::run(&options),
        Some(Role::BaselineQuic(options)) => baseline::quic::run(options),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            report::print_error(&error);
            ExitCode::FAILURE
        }
    }
}
