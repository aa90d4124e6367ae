//! The manifests in `deploy/kubernetes` match the Kubernetes schemas, and their references, files and commands work.
//!
//! These tests need no tools or network. `deploy/check` compares the manifests with the Helm chart's output.

pub(crate) mod pod;

use std::{fs, path::Path};

use serde_json::{Value, json};
use tollgate_config::{NodeOverrides, NodeSettings};
use tollgate_limit::NodeId;

use self::pod::Pod;

const ROOT: &str = env!("CARGO_MANIFEST_DIR");
/// `podmonitor.yaml` is omitted, because the Prometheus operator's schema is not available here.
const SHAPES: [&str; 2] = ["daemonset", "sidecar"];

/// All objects of a file.
fn objects(shape: &str) -> Vec<Value> {
    let file = format!("{ROOT}/deploy/kubernetes/{shape}.yaml");
    let objects: Vec<Value> = serde_saphyr::from_multiple(&fs::read_to_string(&file).unwrap())
        .unwrap_or_else(|error| panic!("{file}: {error}"));
    assert!(objects.len() > 4, "{file} has {} objects", objects.len());
    objects
}

/// Validates an object against the schema of its kind.
fn faults(schemas: &Value, object: &Value) -> Vec<String> {
    let is_its = |schema: &Value| {
        ["apiVersion", "kind"].iter().all(|field| {
            let allowed = &schema["properties"][*field]["enum"];
            allowed
                .as_array()
                .is_some_and(|all| all.contains(&object[*field]))
        })
    };
    let mut definitions = schemas["$defs"].as_object().unwrap().iter();
    let Some((name, _)) = definitions.find(|(_, schema)| is_its(schema)) else {
        return vec![format!(
            "no schema for {} {}",
            object["apiVersion"], object["kind"]
        )];
    };
    let schema = json!({"$ref": format!("#/$defs/{name}"), "$defs": schemas["$defs"]});
    let validator = jsonschema::draft202012::new(&schema).unwrap();
    let faults = validator.iter_errors(object);
    faults
        .map(|fault| format!("{} {}: {fault}", object["kind"], fault.instance_path()))
        .collect()
}

#[test]
fn the_manifests_fit_the_schemas_of_kubernetes() {
    let schemas = fs::read_to_string(format!("{ROOT}/tests/data/kubernetes-1.30.json")).unwrap();
    let schemas: Value = serde_json::from_str(&schemas).unwrap();
    for object in SHAPES.iter().flat_map(|shape| objects(shape)) {
        let faults = faults(&schemas, &object);
        assert!(faults.is_empty(), "{}", faults.join("\n"));
    }
    // A field that Kubernetes does not know is found, however deep.
    let mut object = objects("daemonset").pop().unwrap();
    assert_eq!(object["kind"], "DaemonSet");
    object["spec"]["template"]["spec"]["containers"][0]["livenessProb"] = json!({});
    assert_eq!(faults(&schemas, &object).len(), 1);
}

/// Whether all of `wanted` are among `labels`.
fn selects(wanted: &Value, labels: &Value) -> bool {
    let wanted = wanted.as_object().unwrap();
    !wanted.is_empty() && wanted.iter().all(|(name, value)| labels[name] == *value)
}

#[test]
fn services_policies_and_budgets_select_the_pods() {
    for shape in SHAPES {
        let pod = Pod::of(&objects(shape));
        for object in objects(shape) {
            let spec = &object["spec"];
            let selector = match object["kind"].as_str().unwrap() {
                "ConfigMap" => continue,
                "Service" => &spec["selector"],
                "NetworkPolicy" => &spec["podSelector"]["matchLabels"],
                _ => &spec["selector"]["matchLabels"],
            };
            assert!(selects(selector, pod.labels()), "{shape}: {object}");
        }
    }
}

#[test]
fn nodes_run_without_privileges_or_a_shell() {
    for shape in SHAPES {
        let pod = Pod::of(&objects(shape));
        for container in pod.containers() {
            let context = &container["securityContext"];
            let name = &container["name"];
            assert_eq!(context["runAsNonRoot"], true, "{name}");
            assert_eq!(context["readOnlyRootFilesystem"], true, "{name}");
            assert_eq!(context["allowPrivilegeEscalation"], false, "{name}");
            assert_eq!(context["capabilities"]["drop"], json!(["ALL"]), "{name}");
            assert_eq!(
                context["seccompProfile"]["type"], "RuntimeDefault",
                "{name}"
            );
            // The image has one program, its entry point.
            assert_eq!(container["command"], Value::Null, "{name}");
        }
    }
}

#[test]
fn the_files_in_the_manifests_are_valid() {
    for shape in SHAPES {
        let pod = Pod::of(&objects(shape));
        let folder = pod.mount("tollgate");
        let file = folder.path().join("etc/tollgate/node/node.toml");
        // In a pod, TOLLGATE_QUIC_ADVERTISE sets it.
        let text = fs::read_to_string(&file).unwrap();
        let advertised = text + "quic.advertise = \"10.0.0.1:7601\"\n";
        fs::write(&file, advertised).unwrap();
        let environment = NodeOverrides {
            node_id: NodeId::new("pod-1"),
            ..NodeOverrides::default()
        };
        let node =
            NodeSettings::load(&file, &environment).unwrap_or_else(|error| panic!("{error}"));
        assert!(node.front_ends.require_token);
        assert_eq!(node.front_ends.open_on_loopback, shape == "sidecar");
        assert_eq!(node.seeds.len(), 1);
        assert!(node.http.token.is_some());
        assert!(node.policies.policies.policy("default").is_some());
        assert!(node.data_dir.unwrap().starts_with(folder.path()));
    }
}

#[test]
fn a_pod_starts_by_its_own_commands() {
    for shape in SHAPES {
        let pod = Pod::of(&objects(shape));
        let folder = pod.mount("tollgate");
        pod.run_until_ready(folder.path(), "tollgate");
        assert!(
            Path::new(folder.path())
                .join("var/lib/tollgate/generation")
                .exists()
        );
    }
}
