//! Setting up nodes, and the commands that need none.

mod backtest;
mod bench;
mod command_line;
mod configuration;
mod dev;
mod setup;
mod wait;
