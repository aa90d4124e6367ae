//! The whole-program bench: Tollgate beside yardsticks, on the same machine in the same run.
//!
//! Figures that mean something elsewhere are ratios, of the server's CPU time for a request to that of a
//! bare server which reads and writes as many bytes. Servers run on one core, load on another.
//! Must not link the program that it measures: it starts it, as anyone would.

mod arguments;
mod baseline;
mod bench;
mod cluster;
mod cpu;
mod grpc;
mod report;
mod rounds;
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
        Some(Role::YardstickHttp(options)) => baseline::http::run(&options),
        Some(Role::YardstickQuic(options)) => baseline::quic::run(options),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            report::complain(&error);
            ExitCode::FAILURE
        }
    }
}
