//! Runs Envoy with the recipes of `deploy/proxies/envoy-ratelimit`, on loopback ports.

use std::{
    fs,
    process::{Child, Command},
};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{
    harness::{DevNode, Node, until},
    programs::program,
    protocols::envoy::{PATIENCE, TOKEN},
};

const GUIDE: &str = include_str!("../../../../docs/guide/migrate.md");
const ENVOY: &str = include_str!("../../../../deploy/proxies/envoy-ratelimit/envoy.yaml");
const ISTIO: &str = include_str!("../../../../deploy/proxies/envoy-ratelimit/istio.yaml");

/// 1,000 requests per client, in a window that does not end during a test.
pub(crate) fn documented_limits() -> String {
    let limits = GUIDE.split("```").find_map(|it| it.strip_prefix("yaml\n"));
    limits.unwrap().replace("minute", "year")
}

pub(crate) struct Recipe(Value);

impl Recipe {
    /// Envoy asks `node`, whose HTTP listener also stands in for the upstream service.
    pub(crate) fn new(node: &DevNode) -> Self {
        let mut text = ENVOY.replace("0.0.0.0", "127.0.0.1");
        for (port, address) in [(8000, "0"), (7602, &node.grpc), (8080, &node.http)] {
            text = text.replace(
                &format!(" {port} "),
                &format!(" {} ", address.rsplit(':').next().unwrap()),
            );
        }
        Self(serde_saphyr::from_str(&text).unwrap())
    }

    /// Lengthens the health check, so that Envoy never fails open on a busy machine.
    pub(crate) fn patient(mut self) -> Self {
        self.cluster()["health_checks"][0]["timeout"] = "20s".into();
        self
    }

    /// Restores Envoy's default timeout, after which it admits the request.
    pub(crate) fn impatient(mut self) -> Self {
        self.filter()["timeout"] = "0.02s".into();
        self
    }

    /// Counts by path instead of client address.
    pub(crate) fn by_path(mut self) -> Self {
        let action = json!({"request_headers": {"header_name": ":path", "descriptor_key": "path"}});
        self.manager()["route_config"]["virtual_hosts"][0]["rate_limits"][0]["actions"][0] = action;
        self
    }

    /// Applies each patch of the `EnvoyFilter` resource.
    pub(crate) fn with_istio_patches(mut self) -> Self {
        let mut resource: Value = serde_saphyr::from_str(&ISTIO.replace("TOKEN", TOKEN)).unwrap();
        let patches: [Value; 4] =
            serde_json::from_value(resource["spec"]["configPatches"].take()).unwrap();
        let [filter, host, cluster, manager] = patches.each_ref().map(|it| &it["patch"]["value"]);
        for (name, value) in cluster.as_object().unwrap() {
            self.cluster()[name] = value.clone();
        }
        for (name, value) in manager["typed_config"].as_object().unwrap() {
            self.manager()[name] = value.clone();
        }
        self.manager()["http_filters"][0] = filter.clone();
        self.manager()["route_config"]["virtual_hosts"][0]["rate_limits"] =
            host["rate_limits"].clone();
        self.cluster()["name"] = self.filter()["rate_limit_service"]["grpc_service"]["envoy_grpc"]
            ["cluster_name"]
            .clone();
        self
    }

    pub(crate) fn filter(&mut self) -> &mut Value {
        &mut self.manager()["http_filters"][0]["typed_config"]
    }

    pub(crate) fn service_address(&mut self) -> &mut Value {
        &mut self.cluster()["load_assignment"]["endpoints"][0]["lb_endpoints"][0]["endpoint"]["address"]
    }

    pub(crate) fn cluster(&mut self) -> &mut Value {
        &mut self.0["static_resources"]["clusters"][0]
    }

    fn manager(&mut self) -> &mut Value {
        &mut self.0["static_resources"]["listeners"][0]["filter_chains"][0]["filters"][0]["typed_config"]
    }
}

/// A running Envoy, killed when dropped.
pub(crate) struct Gateway {
    child: Child,
    url: String,
    folder: TempDir,
}

impl Gateway {
    pub(crate) fn start(Recipe(mut config): Recipe) -> Self {
        let folder = tempfile::tempdir().unwrap();
        // The admin interface tells which port the listener got.
        config["admin"] =
            json!({"address": {"socket_address": {"address": "127.0.0.1", "port_value": 0}}});
        fs::write(folder.path().join("envoy.json"), config.to_string()).unwrap();
        let arguments = "-c envoy.json --admin-address-path admin --disable-hot-restart --concurrency 1 -l error";
        let child = Command::new(program("envoy"))
            .args(arguments.split(' '))
            .current_dir(&folder)
            .spawn()
            .unwrap();
        let mut gateway = Self {
            child,
            url: String::new(),
            folder,
        };
        gateway.url = until("Envoy listens", PATIENCE, || {
            assert_eq!(gateway.child.try_wait().unwrap(), None, "Envoy exited");
            let address = fs::read_to_string(gateway.folder.path().join("admin"))
                .ok()
                .filter(|text| !text.is_empty())?;
            let mut admin = Node::new(&format!("http://{}", address.trim()));
            admin
                .get("/ready")
                .ok()
                .filter(|answer| answer.status == 200)?;
            let listeners = admin.get("/listeners").ok()?.text;
            Some(format!("http://{}", listeners.trim().rsplit_once("::")?.1))
        });
        gateway
    }

    pub(crate) fn client(&self) -> Node {
        Node::new(&self.url)
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
