//! Runs a pod of the manifests locally, with temporary directories as volumes and processes as containers.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use serde_json::Value;
use tempfile::TempDir;

use crate::harness::{Ports, Process, assert_exit, run, run_in, text, tollgate, until};

/// Where the pod's containers look for files.
const PLACES: [&str; 3] = ["/etc/tollgate", "/run/tollgate", "/var/lib/tollgate"];
const NAME: &str = "tollgate-x7k2p";

/// The pod that a file's `DaemonSet` or Deployment makes, and what it may mount.
pub(crate) struct Pod {
    template: Value,
    objects: Vec<Value>,
}

impl Pod {
    pub(crate) fn of(objects: &[Value]) -> Self {
        let mut templates = objects.iter().map(|object| &object["spec"]["template"]);
        Self {
            template: templates.find(|it| it.is_object()).unwrap().clone(),
            objects: objects.to_vec(),
        }
    }

    pub(super) fn labels(&self) -> &Value {
        &self.template["metadata"]["labels"]
    }

    pub(super) fn containers(&self) -> impl Iterator<Item = &Value> {
        let lists = ["initContainers", "containers"].map(|list| &self.template["spec"][list]);
        lists.into_iter().filter_map(Value::as_array).flatten()
    }

    fn container(&self, name: &str) -> &Value {
        let mut containers = self.containers();
        containers.find(|it| it["name"] == name).unwrap()
    }

    /// The volumes of a container and of the one that issues its certificate, below a new folder.
    pub(crate) fn mount(&self, container: &str) -> TempDir {
        let folder = tempfile::tempdir().unwrap();
        let cluster = folder.path().join("made");
        let made = cluster.display().to_string();
        assert!(
            run(&["certs", "init", "--cluster", "prod", "--out", &made])
                .status
                .success()
        );
        fs::write(cluster.join("token"), "a-token-of-operators\n").unwrap();
        fs::write(cluster.join("service-token"), "a-token-of-services\n").unwrap();
        fs::write(cluster.join("secret"), run(&["keygen"]).stdout).unwrap();
        let is_mounted =
            |it: &&Value| it["name"] == "tollgate-certificate" || it["name"] == container;
        for container in self.containers().filter(is_mounted) {
            for mount in container["volumeMounts"].as_array().unwrap() {
                self.fill(mount, folder.path(), &cluster);
            }
        }
        folder
    }

    /// Writes what is in one volume to where it is mounted.
    fn fill(&self, mount: &Value, root: &Path, cluster: &Path) {
        if mount["subPathExpr"].is_string() {
            return;
        }
        let to = below(root, mount["mountPath"].as_str().unwrap());
        fs::create_dir_all(&to).unwrap();
        let volumes = self.template["spec"]["volumes"].as_array().unwrap();
        let volume = volumes.iter().find(|it| it["name"] == mount["name"]);
        let volume = volume.unwrap_or_else(|| panic!("no volume for {mount}"));
        if let Some(name) = volume["configMap"]["name"].as_str() {
            let mut objects = self.objects.iter();
            let map =
                objects.find(|it| it["kind"] == "ConfigMap" && it["metadata"]["name"] == name);
            for (file, content) in map.unwrap()["data"].as_object().unwrap() {
                fs::write(to.join(file), moved(root, content.as_str().unwrap())).unwrap();
            }
        }
        let items = volume["downwardAPI"]["items"].as_array();
        for item in items.into_iter().flatten() {
            let field = item["fieldRef"]["fieldPath"].as_str().unwrap();
            let name = field.strip_prefix("metadata.annotations['").unwrap();
            let content = &self.template["metadata"]["annotations"][name.trim_end_matches("']")];
            let file = to.join(item["path"].as_str().unwrap());
            fs::write(file, moved(root, content.as_str().unwrap())).unwrap();
        }
        if volume["secret"]["secretName"] == "tollgate-tls" {
            assert_exit(cluster, "certs issue --node localhost --replace", 0, "");
            fs::copy(cluster.join("localhost.pem"), to.join("tls.crt")).unwrap();
            fs::copy(cluster.join("localhost.key"), to.join("tls.key")).unwrap();
            return;
        }
        // As docs/guide/kubernetes.md has them made.
        let files: &[&str] = match volume["secret"]["secretName"].as_str() {
            None => &[],
            Some("tollgate-secret") => &["secret", "token", "service-token"],
            Some("tollgate-cluster") => &["authority.pem", "hash.key", "token", "service-token"],
            Some("tollgate-authority") => &["authority.pem", "authority.key"],
            Some(other) => panic!("nobody makes the secret {other}"),
        };
        for file in files {
            fs::copy(cluster.join(file), to.join(file)).unwrap();
        }
    }

    /// A container's command, as Kubernetes would run it in the pod.
    fn command(&self, root: &Path, container: &str) -> Command {
        let mut command = tollgate();
        command.env("TOLLGATE_LOG", "error");
        for argument in self.container(container)["args"].as_array().unwrap() {
            let argument = argument.as_str().unwrap();
            command.arg(moved(root, argument).replace("$(TOLLGATE_NODE_ID)", NAME));
        }
        for variable in self.container(container)["env"].as_array().unwrap() {
            let name = variable["name"].as_str().unwrap();
            let value = match variable["valueFrom"]["fieldRef"]["fieldPath"].as_str() {
                Some("metadata.name") => NAME,
                Some("status.podIP") => "127.0.0.1",
                Some("spec.nodeName") => "host-1.example.internal",
                // The node has no peer, so it stays unready for this long.
                None if name == "TOLLGATE_DNS_TTL" => "1s",
                None if variable["valueFrom"]["resourceFieldRef"]["resource"] == "limits.cpu" => {
                    "2"
                }
                None => variable["value"].as_str().unwrap(),
                Some(_) => panic!("{variable}"),
            };
            command.env(name, moved(root, value));
        }
        command
    }

    pub(crate) fn run_to_its_end(&self, root: &Path, container: &str) {
        let output = self.command(root, container).output().unwrap();
        assert!(output.status.success(), "{}", text(&output.stderr));
    }

    /// Runs a node until it is ready, and ends it.
    pub(crate) fn run_until_ready(&self, root: &Path, container: &str) {
        for mount in self.container(container)["volumeMounts"]
            .as_array()
            .unwrap()
        {
            if let Some(file) = mount["subPathExpr"].as_str() {
                let from = file.replace("$(TOLLGATE_NODE_ID)", NAME);
                let to = below(root, mount["mountPath"].as_str().unwrap());
                fs::copy(root.join("run/tollgate").join(from), to).unwrap();
            }
        }
        let ports = Ports::reserve();
        let http = ports.tcp.port();
        set_ports(&root.join("etc/tollgate/node/node.toml"), &ports);
        let mut node = Process::spawn(&mut self.command(root, container));
        until("the node is ready", Duration::from_secs(60), || {
            let ended = node.0.try_wait().unwrap();
            assert!(ended.is_none(), "the node ended: {ended:?}");
            let probe = &self.container(container)["readinessProbe"]["httpGet"];
            let to = match probe["scheme"].as_str() {
                Some("HTTPS") => format!("https://localhost:{http} --ca-file made/authority.pem"),
                _ => format!("http://127.0.0.1:{http}"),
            };
            run_in(root, &format!("health --to {to}"))
                .status
                .success()
                .then_some(())
        });
        node.stop();
    }
}

/// Replaces the pod's fixed ports.
fn set_ports(
    node_file: &Path,
    Ports {
        tcp: http,
        udp: quic,
        ..
    }: &Ports,
) {
    let file = fs::read_to_string(node_file).unwrap();
    let file = file.replace("0.0.0.0:7600", &http.to_string());
    // The Service's name exists only inside a cluster.
    let file = file.replace("dns:tollgate.tollgate.svc:7601", &quic.to_string());
    fs::write(
        node_file,
        file.replace("0.0.0.0:7601", &format!("0.0.0.0:{}", quic.port())),
    )
    .unwrap();
}

/// Maps a path in the pod to one under `root`.
fn below(root: &Path, path: &str) -> PathBuf {
    root.join(path.trim_start_matches('/'))
}

/// Rewrites the pod's paths in a text to lie under `root`.
fn moved(root: &Path, text: &str) -> String {
    let root = root.display();
    PLACES.iter().fold(text.to_owned(), |text, place| {
        text.replace(place, &format!("{root}{place}"))
    })
}
