//! The main benchmark: starts the two sides of each comparison, measures them in rounds and prints the report.

use std::{
    env, fs,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::Context;
use tempfile::TempDir;
use tokio::runtime::Builder;
use tollgate::load::{Answers, HttpLoad, QuicLoad, Volume, one_answer, whole_answer};

use crate::{
    arguments::{BenchOptions, Scope},
    baseline::{self, Listening},
    cluster::{self, Cluster, POLICY, UNREPLICATED},
    cpu::Cores,
    paired::{self, Case, Load, Subject},
    report::{self, COMPARISONS, Findings},
    server::Server,
};

const HTTP_CONNECTIONS: u16 = 32;
const QUIC_CONNECTIONS: usize = 8;
const QUIC_IN_FLIGHT: usize = 64;
/// The number of keys that a load cycles through.
const KEYS: usize = 4096;
/// The number of keys for loads whose keys all have one owner.
const KEYS_OF_ONE_NODE: usize = 512;
/// Enough keys that nearly every charge is replicated separately.
const DISTINCT_KEYS: usize = 100_000;
/// The baselines' response when no Tollgate node runs to provide one.
const SAMPLE_ANSWER: &[u8] = include_bytes!("sample_answer.http");
const SAMPLE_QUIC_ANSWER_BYTES: usize = 90;

pub(crate) fn run(options: &BenchOptions) -> anyhow::Result<()> {
    let cores = Cores::divide()?;
    cores.enter_load()?;
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let findings = runtime.block_on(measure(options, cores))?;
    if options.json {
        findings.print_json()
    } else {
        findings.print_table()
    }
}

async fn measure(options: &BenchOptions, cores: Cores) -> anyhow::Result<Findings> {
    let mut launcher = Launcher {
        cores,
        scratch: TempDir::new()?,
        program: program(options, &env::current_exe()?.with_file_name("tollgate"))?,
        distinct_keys: if options.smoke {
            KEYS_OF_ONE_NODE
        } else {
            DISTINCT_KEYS
        },
        http_answer: SAMPLE_ANSWER.to_vec(),
        quic_answer_bytes: SAMPLE_QUIC_ANSWER_BYTES,
    };
    let has_program = launcher.program.is_some();
    if has_program {
        launcher.copy_answers().await?;
    }
    let mut findings = Findings::new(cores.are_apart());
    for ratio in COMPARISONS {
        if !(has_program || ratio.of.is_baseline() && ratio.to.is_baseline()) {
            continue;
        }
        let mut rounds = Vec::new();
        for round in 1..=options.rounds() {
            report::progress(round, options.rounds(), ratio.of);
            let (_server, of) = launcher.start(ratio.of).await?;
            let (_other_server, to) = launcher.start(ratio.to).await?;
            rounds.push(paired::measure(&[of, to], ratio.figure, round, options).await?);
        }
        findings.add(ratio, rounds);
    }
    // This baseline is compared only with the program.
    for round in (1..=options.rounds()).filter(|_| !has_program) {
        let (_server, lone) = launcher.start(Subject::LoneBaseline).await?;
        findings.add_measurement(lone.measure(round, options).await?);
    }
    Ok(findings)
}

/// The binary to measure, or `None` if only the baselines are measured.
fn program(options: &BenchOptions, beside: &Path) -> anyhow::Result<Option<PathBuf>> {
    if options.scope == Scope::Baselines {
        return Ok(None);
    }
    if let Some(program) = &options.program {
        return Ok(Some(program.clone()));
    }
    anyhow::ensure!(
        beside.exists(),
        "{} is not there; build it with `cargo build --release -p tollgate`, or name it with \
         --program, or measure the yardsticks alone with --scope yardsticks",
        beside.display()
    );
    Ok(Some(beside.to_owned()))
}

/// Starts new processes for each measurement, because a process keeps a bias of a few percent for its whole life.
struct Launcher {
    cores: Cores,
    scratch: TempDir,
    program: Option<PathBuf>,
    distinct_keys: usize,
    /// The responses of the baselines.
    http_answer: Vec<u8>,
    quic_answer_bytes: usize,
}

impl Launcher {
    /// Makes the baselines' responses as long as Tollgate's.
    async fn copy_answers(&mut self) -> anyhow::Result<()> {
        let cluster = self.cluster(1)?;
        let key = cluster::key(0);
        let (head, body) = whole_answer(cluster.entry.http()?, &cluster::http_check(&key)).await?;
        self.http_answer = [head, body].concat();
        let check = cluster::quic_check(POLICY, &key)?;
        let answer = one_answer(
            cluster.entry.quic,
            "localhost",
            cluster.quic_config()?,
            &check,
        );
        self.quic_answer_bytes = answer.await?.len();
        Ok(())
    }

    async fn start(&self, subject: Subject) -> anyhow::Result<(Server, Case)> {
        let keys: Vec<String> = (0..KEYS).map(cluster::key).collect();
        let http = |address| {
            Load::Http(HttpLoad {
                address,
                requests: keys.iter().map(|key| cluster::http_check(key)).collect(),
                connections: HTTP_CONNECTIONS,
                per_second: None,
                volume: Volume::Requests(0),
            })
        };
        let (server, processes, load) = match subject {
            Subject::BaselineHttp => {
                let path = self.scratch.path().join("answer.http");
                fs::write(&path, &self.http_answer)?;
                let (server, listening) =
                    self.baseline("yardstick-http", format!("--answer={}", path.display()))?;
                let process = server.process();
                (server, vec![process], http(listening.address))
            }
            Subject::BaselineQuic | Subject::LoneBaseline => {
                let (server, listening) = self.baseline(
                    "yardstick-quic",
                    format!("--answer-bytes={}", self.quic_answer_bytes),
                )?;
                let config = baseline::quic::client_config(&listening.certificate)?;
                let load = QuicLoad {
                    server_name: baseline::quic::SERVER_NAME.to_owned(),
                    answers: Answers::Echoes,
                    ..quic_load(subject, listening.address, config, &keys)?
                };
                let process = server.process();
                (server, vec![process], Load::Quic(load))
            }
            Subject::CheckHttp => {
                let cluster = self.cluster(1)?;
                (
                    cluster.server,
                    vec![cluster.entry.pid],
                    http(cluster.entry.http()?),
                )
            }
            Subject::CheckQuic => {
                let cluster = self.cluster(1)?;
                let load = quic_load(subject, cluster.entry.quic, cluster.quic_config()?, &keys)?;
                (cluster.server, vec![cluster.entry.pid], Load::Quic(load))
            }
            Subject::LocalOfTwo
            | Subject::LoneLocal
            | Subject::ForwardedOfTwo
            | Subject::LoneForwarded
            | Subject::Copied
            | Subject::Uncopied => self.start_two_nodes(subject).await?,
        };
        Ok((
            server,
            Case {
                subject,
                processes,
                load,
            },
        ))
    }

    async fn start_two_nodes(&self, subject: Subject) -> anyhow::Result<(Server, Vec<u32>, Load)> {
        let cluster = self.cluster(2)?;
        let other = cluster.others.first().context("not two nodes")?;
        let owner = match matches!(subject, Subject::ForwardedOfTwo | Subject::LoneForwarded) {
            true => other,
            false => &cluster.entry,
        };
        let (wanted, processes) = match matches!(subject, Subject::Copied | Subject::Uncopied) {
            true => (self.distinct_keys, vec![cluster.entry.pid]),
            false => (KEYS_OF_ONE_NODE, vec![cluster.entry.pid, other.pid]),
        };
        let keys = cluster.keys_of(owner, policy_of(subject), wanted).await?;
        let load = quic_load(subject, cluster.entry.quic, cluster.quic_config()?, &keys)?;
        Ok((cluster.server, processes, Load::Quic(load)))
    }

    fn cluster(&self, nodes: usize) -> anyhow::Result<Cluster> {
        let program = self.program.as_ref().context("no program")?;
        Cluster::start(&self.cores, program, nodes, self.scratch.path())
    }

    fn baseline(&self, role: &str, option: String) -> anyhow::Result<(Server, Listening)> {
        let (server, line) = Server::start(
            &self.cores,
            &env::current_exe()?,
            &[role.into(), option.into()],
        )?;
        let listening =
            serde_json::from_str(&line).with_context(|| format!("{role} printed {line:?}"))?;
        Ok((server, listening))
    }
}

fn policy_of(subject: Subject) -> &'static str {
    if subject == Subject::Uncopied {
        UNREPLICATED
    } else {
        POLICY
    }
}

fn quic_load(
    subject: Subject,
    address: SocketAddr,
    config: quinn::ClientConfig,
    keys: &[String],
) -> anyhow::Result<QuicLoad> {
    let bodies = keys
        .iter()
        .map(|key| cluster::quic_check(policy_of(subject), key));
    let is_lone = matches!(
        subject,
        Subject::LoneBaseline | Subject::LoneLocal | Subject::LoneForwarded
    );
    Ok(QuicLoad {
        address,
        server_name: "localhost".to_owned(),
        config,
        bodies: bodies.collect::<anyhow::Result<_>>()?,
        connections: if is_lone { 1 } else { QUIC_CONNECTIONS },
        in_flight: if is_lone { 1 } else { QUIC_IN_FLIGHT },
        per_second: None,
        answers: Answers::Decisions,
        volume: Volume::Requests(0),
    })
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use clap::Parser as _;

    use super::program;
    use crate::arguments::Arguments;

    #[test]
    fn a_missing_binary_is_an_error_unless_only_baselines_are_measured() {
        let options = |arguments: &[&str]| {
            let all = ["tollgate-bench"].iter().chain(arguments);
            Arguments::try_parse_from(all).unwrap().bench
        };
        let nowhere = Path::new("/nonexistent/tollgate");
        let error = program(&options(&["--smoke"]), nowhere).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("cargo build --release -p tollgate")
        );
        let alone = program(&options(&["--scope", "yardsticks"]), nowhere).unwrap();
        assert_eq!(alone, None);
        let there = std::env::current_exe().unwrap();
        assert_eq!(program(&options(&[]), &there).unwrap(), Some(there));
    }
}
