//! The image and the Compose file are what `docs/guide/docker.md` says.

use std::{
    fs,
    process::{Command, Output},
    time::Duration,
};

use tempfile::NamedTempFile;
use tollgate::http_client::Call;

use crate::{
    engine::{Engine, IMAGE, ROOT, docker, print_line, run},
    node::{NodeClient, url},
    wait::until,
};

/// The timeout for starting all services of a file.
pub(crate) const UP: Duration = Duration::from_secs(90);

/// The services of a compose file, until this is dropped.
#[derive(Debug)]
struct Services {
    /// A copy that names the test's images.
    file: NamedTempFile,
    program: &'static [&'static str],
    _engine: Engine,
}

impl Services {
    fn up(name: &str) -> Self {
        let engine = Engine::acquire();
        let shipped = fs::read_to_string(format!("{ROOT}/docker/{name}")).unwrap();
        let tag = concat!(":", env!("CARGO_PKG_VERSION"));
        assert!(shipped.contains(tag), "{name} names another release");
        let file = NamedTempFile::new().unwrap();
        fs::write(&file, shipped.replace(tag, ":test")).unwrap();
        let programs: [&[&str]; 2] = [&["docker-compose"], &["docker", "compose"]];
        let works = |program: &&&[&str]| {
            let result = Command::new(program[0])
                .args(&program[1..])
                .arg("version")
                .output();
            result.is_ok_and(|result| result.status.success())
        };
        let program = programs
            .iter()
            .find(works)
            .expect("Docker Compose is installed");
        let services = Self {
            file,
            program,
            _engine: engine,
        };
        services.compose(&["up", "--detach"]);
        services
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(self.program[0]);
        command
            .args(&self.program[1..])
            .arg("--file")
            .arg(self.file.path());
        command.args(["--project-directory", &format!("{ROOT}/docker")]);
        // Avoids a clash with services that a user has started from the same file.
        command
            .args(["--project-name", "tollgate-chaos"])
            .args(arguments);
        command
    }

    fn compose(&self, arguments: &[&str]) -> String {
        run(&mut self.command(arguments))
    }

    /// The id of a service's container.
    fn container(&self, service: &str) -> String {
        self.compose(&["ps", "--quiet", service])
    }
}

/// Asserts that the token may refund but not list keys, and that a caller without it may not even check.
fn assert_service_role(port: u16, token: &str) {
    let mut node = NodeClient::new(port, "");
    let refund = || {
        Call::post(
            "/v1/refund",
            r#"{"attributes": {"ip": "192.0.2.1"}}"#.into(),
        )
    };
    assert_eq!(
        node.status(Call::post("/v1/check", "{}".into())).unwrap(),
        401
    );
    assert_eq!(node.status(refund()).unwrap(), 401);
    assert_eq!(node.status(refund().with_token(Some(token))).unwrap(), 200);
    let listing = Call::read("/v1/overrides").with_token(Some(token));
    assert_eq!(node.status(listing).unwrap(), 401);
}

impl Drop for Services {
    fn drop(&mut self) {
        let down = ["down", "--volumes", "--timeout=15"];
        let result: std::io::Result<Output> = self.command(&down).output();
        if !result.is_ok_and(|result| result.status.success()) {
            print_line("left behind: the Compose project tollgate-chaos");
        }
    }
}

#[test]
#[ignore = "needs Docker"]
fn the_image_runs_as_nobody() {
    let _engine = Engine::acquire();
    let field = |field: &str| docker(&["inspect", "--format", field, IMAGE]);
    assert_eq!(field("{{.Config.User}}"), "65532:65532");
    assert_eq!(
        field("{{json .Config.Healthcheck.Test}}"),
        r#"["CMD","/tollgate","health"]"#
    );
    let strict = [
        "run",
        "--rm",
        "--read-only",
        "--cap-drop=ALL",
        "--network=none",
        IMAGE,
    ];
    let result = docker(&[&strict[..], &["--version"]].concat());
    assert_eq!(result, format!("tollgate {}", env!("CARGO_PKG_VERSION")));
}

#[test]
#[ignore = "needs Docker"]
fn five_nodes_discover_each_other_by_dns() {
    let services = Services::up("compose.yml");
    let status = ["exec", "-T", "n1", "/tollgate", "status"];
    let result = until("five nodes are active", UP, || {
        let result = services.command(&status).output().unwrap();
        let result = String::from_utf8_lossy(&result.stdout).into_owned();
        (result.matches(" active ").count() == 5).then_some(result)
    });
    print_line(&result);
    for port in 7611..=7615 {
        let mut node = NodeClient::new(port, "");
        assert!(node.get("/readyz").is_some(), "{} is not ready", url(port));
    }
    until("a response is unmarked", UP, || {
        let check = [&status[..4], &["check", "--json", "--peek", "ip=192.0.2.1"]].concat();
        let response: serde_json::Value = serde_json::from_str(&services.compose(&check)).unwrap();
        (response["limits"][0]["degraded"] == false).then_some(())
    });
    services.compose(&[&status[..4], &["overrides", "list"]].concat());
    let token = NamedTempFile::new().unwrap();
    let source = format!("{}:/run/tollgate/service-token", services.container("n1"));
    docker(&["cp", &source, token.path().to_str().unwrap()]);
    assert_service_role(7611, fs::read_to_string(token).unwrap().trim());
    // A second `up` keeps the secret and the nodes.
    services.compose(&["up", "--detach"]);
    assert!(NodeClient::new(7611, "").get("/readyz").is_some());
}
