//! The main benchmark: starts the servers, measures them in rounds and prints the report.

use std::{
    env, fs,
    path::{Path, PathBuf},
};

use anyhow::Context;
use tempfile::TempDir;
use tokio::runtime::Builder;
use tollgate_bench::load::{Answers, HttpLoad, QuicLoad, Volume, one_answer, whole_answer};

use crate::{
    arguments::{BenchOptions, Scope},
    baseline::{self, Listening},
    cluster::{self, Cluster, POLICY, UNREPLICATED},
    cpu::Cores,
    report::{self, Findings},
    rounds::{self, Case, Load, Subject},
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
    let measurements = runtime.block_on(measure(options, &cores))?;
    let findings = Findings::new(cores.are_apart(), measurements);
    if options.json {
        findings.print_json()
    } else {
        findings.print_table()
    }
}

async fn measure(
    options: &BenchOptions,
    cores: &Cores,
) -> anyhow::Result<Vec<rounds::Measurement>> {
    let scratch = TempDir::new()?;
    let program = program(options, &env::current_exe()?.with_file_name("tollgate"))?;
    let clusters = match &program {
        Some(program) => {
            let distinct = if options.smoke {
                KEYS_OF_ONE_NODE
            } else {
                DISTINCT_KEYS
            };
            Some(Clusters::start(cores, program, scratch.path(), distinct).await?)
        }
        None => None,
    };
    let baselines = Baselines::start(cores, scratch.path(), clusters.as_ref()).await?;
    let cases = cases(&baselines, clusters.as_ref())?;
    rounds::run(&cases, options, report::progress).await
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

/// A single node, and a cluster of two with keys for each owner.
struct Clusters {
    one: Cluster,
    two: Cluster,
    local_keys: Vec<String>,
    remote_keys: Vec<String>,
    /// Keys that the entry node owns, for the replicated and the unreplicated policy.
    copied_keys: Vec<String>,
    uncopied_keys: Vec<String>,
}

impl Clusters {
    async fn start(
        cores: &Cores,
        program: &Path,
        scratch: &Path,
        distinct: usize,
    ) -> anyhow::Result<Self> {
        let one = Cluster::start(cores, program, 1, scratch)?;
        let two = Cluster::start(cores, program, 2, scratch)?;
        let [entry, other] = two.nodes.as_slice() else {
            anyhow::bail!("not two nodes");
        };
        let local_keys = two.keys_of(entry, POLICY, KEYS_OF_ONE_NODE).await?;
        let remote_keys = two.keys_of(other, POLICY, KEYS_OF_ONE_NODE).await?;
        let copied_keys = two.keys_of(entry, POLICY, distinct).await?;
        let uncopied_keys = two.keys_of(entry, UNREPLICATED, distinct).await?;
        Ok(Self {
            one,
            two,
            local_keys,
            remote_keys,
            copied_keys,
            uncopied_keys,
        })
    }

    fn quic_load(cluster: &Cluster, policy: &str, keys: &[String]) -> anyhow::Result<QuicLoad> {
        let bodies = keys.iter().map(|key| cluster::quic_check(policy, key));
        let bodies: anyhow::Result<Vec<Vec<u8>>> = bodies.collect();
        Ok(QuicLoad {
            address: cluster.nodes.first().context("no nodes")?.quic,
            server_name: "localhost".to_owned(),
            config: cluster.quic_config()?,
            bodies: bodies?.into(),
            connections: QUIC_CONNECTIONS,
            in_flight: QUIC_IN_FLIGHT,
            answers: Answers::Decisions,
            volume: Volume::Requests(0),
        })
    }
}

/// The two baseline servers, whose responses are as long as Tollgate's.
struct Baselines {
    http: (Server, Listening),
    quic: (Server, Listening),
}

impl Baselines {
    async fn start(
        cores: &Cores,
        scratch: &Path,
        clusters: Option<&Clusters>,
    ) -> anyhow::Result<Self> {
        let (mut answer, mut quic_bytes) = (SAMPLE_ANSWER.to_vec(), SAMPLE_QUIC_ANSWER_BYTES);
        if let Some(clusters) = clusters {
            let node = clusters.one.nodes.first().context("no nodes")?;
            let (head, body) =
                whole_answer(node.http()?, &cluster::http_check(&cluster::key(0))).await?;
            answer = [head, body].concat();
            let load = Clusters::quic_load(&clusters.one, POLICY, &[cluster::key(0)])?;
            let body = load.bodies.first().context("no check")?;
            let answer = one_answer(load.address, &load.server_name, load.config, body).await?;
            quic_bytes = answer.len();
        }
        let path = scratch.join("answer.http");
        fs::write(&path, answer)?;
        Ok(Self {
            http: start_baseline(cores, "yardstick-http", "--answer", path.as_os_str())?,
            quic: start_baseline(
                cores,
                "yardstick-quic",
                "--answer-bytes",
                quic_bytes.to_string().as_ref(),
            )?,
        })
    }
}

fn start_baseline(
    cores: &Cores,
    role: &str,
    option: &str,
    value: &std::ffi::OsStr,
) -> anyhow::Result<(Server, Listening)> {
    let arguments = [role.into(), option.into(), value.to_owned()];
    let (server, line) = Server::start(cores, &env::current_exe()?, &arguments)?;
    let listening =
        serde_json::from_str(&line).with_context(|| format!("{role} printed {line:?}"))?;
    Ok((server, listening))
}

/// All benchmark cases, alternating between a baseline and Tollgate.
fn cases(baselines: &Baselines, clusters: Option<&Clusters>) -> anyhow::Result<Vec<Case>> {
    let keys: Vec<String> = (0..KEYS).map(cluster::key).collect();
    let (server, listening) = &baselines.http;
    let http = HttpLoad {
        address: listening.address,
        requests: keys.iter().map(|key| cluster::http_check(key)).collect(),
        connections: HTTP_CONNECTIONS,
        per_second: None,
        volume: Volume::Requests(0),
    };
    let load = Load::Http(http.clone());
    let bare = case(Subject::BaselineHttp, vec![server.process()], load);
    let mut cases = vec![bare];
    if let Some(Clusters { one, .. }) = clusters {
        let address = one.nodes.first().context("no nodes")?.http()?;
        let load = Load::Http(HttpLoad { address, ..http });
        cases.push(case(Subject::CheckHttp, one.processes(), load));
    }
    let (server, listening) = &baselines.quic;
    let bodies = keys.iter().map(|key| cluster::quic_check(POLICY, key));
    let bodies: anyhow::Result<Vec<Vec<u8>>> = bodies.collect();
    let echo = QuicLoad {
        address: listening.address,
        server_name: baseline::quic::SERVER_NAME.to_owned(),
        config: baseline::quic::client_config(&listening.certificate)?,
        bodies: bodies?.into(),
        connections: QUIC_CONNECTIONS,
        in_flight: QUIC_IN_FLIGHT,
        answers: Answers::Echoes,
        volume: Volume::Requests(0),
    };
    let echo_process = vec![server.process()];
    let echo_subjects = (Subject::BaselineQuic, Subject::LoneBaseline);
    let [echo, lone_echo] = loaded_and_lone(echo_subjects, &echo_process, echo);
    cases.push(echo);
    let mut lone = vec![lone_echo];
    if let Some(Clusters {
        one,
        two,
        local_keys,
        remote_keys,
        copied_keys,
        uncopied_keys,
    }) = clusters
    {
        let load = Load::Quic(Clusters::quic_load(one, POLICY, &keys)?);
        cases.push(case(Subject::CheckQuic, one.processes(), load));
        for (subjects, keys) in [
            ((Subject::LocalOfTwo, Subject::LoneLocal), local_keys),
            (
                (Subject::ForwardedOfTwo, Subject::LoneForwarded),
                remote_keys,
            ),
        ] {
            let load = Clusters::quic_load(two, POLICY, keys)?;
            let [loaded, alone] = loaded_and_lone(subjects, &two.processes(), load);
            cases.push(loaded);
            lone.push(alone);
        }
        let asked = two.nodes.first().context("no nodes")?.pid;
        for (subject, policy, keys) in [
            (Subject::Copied, POLICY, copied_keys),
            (Subject::Uncopied, UNREPLICATED, uncopied_keys),
        ] {
            let load = Load::Quic(Clusters::quic_load(two, policy, keys)?);
            cases.push(case(subject, vec![asked], load));
        }
    }
    cases.extend(lone);
    Ok(cases)
}

const fn case(subject: Subject, processes: Vec<u32>, load: Load) -> Case {
    Case {
        subject,
        processes,
        load,
    }
}

/// Two cases for one load: pipelined, and one frame at a time.
fn loaded_and_lone(
    (loaded, lone): (Subject, Subject),
    processes: &[u32],
    load: QuicLoad,
) -> [Case; 2] {
    let one_at_a_time = QuicLoad {
        connections: 1,
        in_flight: 1,
        ..load.clone()
    };
    [
        case(loaded, processes.to_vec(), Load::Quic(load)),
        case(lone, processes.to_vec(), Load::Quic(one_at_a_time)),
    ]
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
