//! Renders the Helm chart with different values.

use std::{fs, path::Path, process::Command};

use serde_json::{Value, json};

use super::program;
use crate::{harness::text, repository::manifests::pod::Pod};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/deploy/helm/tollgate");
/// A token as a Secret holds it, in Base64.
const TOKEN: &str = "YS10b2tlbg==";

#[test]
#[ignore = "needs helm"]
fn service_ports_open_only_to_named_sources() {
    let sidecar = |policy| json!({"mode": "sidecar", "networkPolicy": policy});
    assert_rejected(&sidecar(json!({})), "networkPolicy.serviceFrom");

    let sources = json!([{"podSelector": {"matchLabels": {"app": "frontend"}}}]);
    let policy = network_policy(&sidecar(json!({"serviceFrom": sources})));
    let mut rules = policy["ingress"].as_array().unwrap().clone();
    assert!(rules.iter().all(|rule| rule["from"][0].is_object()));
    assert_eq!(
        rules.pop(),
        Some(json!({"from": sources, "ports": [{"port": 8080}]}))
    );

    let policy = network_policy(&sidecar(json!({"servicePorts": []})));
    assert_eq!(policy["ingress"], json!(rules));
    let objects = render(&sidecar(json!({"enabled": false}))).unwrap();
    assert!(
        objects
            .iter()
            .all(|object| object["kind"] != "NetworkPolicy")
    );
}

#[test]
#[ignore = "needs helm"]
fn extra_egress_extends_the_default_rules() {
    let collector = json!({"to": [{"podSelector": {}}], "ports": [{"port": 4318}]});
    let mut values = json!({"networkPolicy": {"extraEgress": [collector], "servicePorts": []}});
    let mut expected = network_policy(&json!({}));
    expected["egress"].as_array_mut().unwrap().push(collector);
    assert_eq!(network_policy(&values), expected);

    values["mode"] = json!("sidecar");
    assert_rejected(&values, "only in daemonset mode");
}

#[test]
#[ignore = "needs helm"]
fn extra_variables_and_volumes_reach_the_node() {
    let values = json!({
        "extraEnv": [{"name": "HTTPS_PROXY", "value": "http://proxy"}],
        "extraVolumes": [{"name": "ca", "configMap": {"name": "ca"}}],
        "extraVolumeMounts": [{"name": "ca", "mountPath": "/ca"}],
    });
    let objects = render(&values).unwrap();
    let daemons = objects
        .iter()
        .find(|object| object["kind"] == "DaemonSet")
        .unwrap();
    for (value, path) in [
        ("extraEnv", "containers/0/env"),
        ("extraVolumes", "volumes"),
        ("extraVolumeMounts", "containers/0/volumeMounts"),
    ] {
        let list = daemons
            .pointer(&format!("/spec/template/spec/{path}"))
            .unwrap();
        assert!(
            list.as_array().unwrap().contains(&values[value][0]),
            "{value}"
        );
    }
    assert_rejected(
        &json!({"settings": "[events]", "events": {"webhookSecret": "a"}}),
        "with dots",
    );
    assert_rejected(
        &json!({"settings": "[envoy]", "envoy": {"configMap": "a"}}),
        "with dots",
    );
}

#[test]
#[ignore = "needs helm"]
fn changes_to_the_billing_recipe_that_lose_usage_cause_a_warning() {
    for (change, warning) in [
        ("workers=1", None),
        ("persistence.size=5Gi", Some("can take 5376 MiB")),
    ] {
        let mut helm = Command::new(program("helm"));
        helm.args([
            "template",
            CHART,
            "--set",
            "policies=meter = true,secrets.existing=a",
            "--set",
            change,
            "--values",
        ]);
        let output =
            super::interop::succeed(helm.arg(format!("{CHART}/../../billing/values.yaml")));
        assert_eq!(
            output.matches("# WARNING").count(),
            warning.iter().count(),
            "{change}"
        );
        assert!(output.contains(warning.unwrap_or_default()), "{change}");
    }
}

#[test]
#[ignore = "needs helm"]
fn usage_outlives_its_pod_and_reaches_the_webhook() {
    for policies in ["meter = true", "meter_tenants = true"] {
        assert_rejected(&json!({"policies": policies}), "set mode=statefulset");
        render(&json!({"policies": policies, "settings": "events.file = '-'"})).unwrap();
    }
    for (url, port) in [
        ("https://a/b", 443),
        ("http://a", 80),
        ("https://[::1]:8443/b", 8443),
    ] {
        let policy = network_policy(&json!({"settings": format!("events.webhook = '{url}'")}));
        assert_eq!(policy["egress"][2], json!({"ports": [{"port": port}]}));
    }
}

#[test]
#[ignore = "needs helm"]
fn ipv6_switches_both_listeners() {
    // `helm upgrade --reuse-values` leaves a new value unset, as null does.
    for (values, host) in [
        (json!({}), "0.0.0.0"),
        (json!({"ipv6": null}), "0.0.0.0"),
        (json!({"ipv6": true}), "[::]"),
    ] {
        let config = node_file(&render(&values).unwrap());
        assert_eq!(config["http"]["listen"], format!("{host}:7600"));
        assert_eq!(config["quic"]["listen"], format!("{host}:7601"));
    }
}

#[test]
#[ignore = "needs helm"]
fn settings_add_to_every_table_and_replace_the_charts_lines() {
    let mut values = json!({
        "mode": "statefulset",
        "grpc": {"enabled": true, "tokenSecret": "a"},
        "redis": {"enabled": true, "tokenSecret": "a"},
        "envoy": {"configMap": "c"},
    });
    let mut expected = node_file(&render(&values).unwrap());
    let mut settings = Vec::new();
    for (table, key, value) in [
        ("envoy", "shadow_mode", json!(true)),
        ("grpc", "client_names", json!(["envoy"])),
        ("http", "service_token_file", json!("/a")),
        ("http", "require_token", json!(false)),
        ("quic", "clients", json!("off")),
        ("redis", "token_file", json!("/b")),
        ("persistence", "interval", json!("5s")),
        ("log", "format", json!("text")),
    ] {
        settings.push(format!("{table}.{key} = {value}"));
        expected[table][key] = value;
    }
    values["settings"] = json!(settings.join("\n") + "\n[traces]\ncollector = 'c'");
    expected["traces"] = json!({"collector": "c"});
    assert_eq!(node_file(&render(&values).unwrap()), expected);
}

#[test]
#[ignore = "needs helm"]
fn the_pod_neither_overrides_settings_nor_outgrows_its_data_volume() {
    let named = |settings: &str, list: &str, name: &str| {
        let objects = render(&json!({"settings": settings})).unwrap();
        let daemons = objects.iter().find(|it| it["kind"] == "DaemonSet").unwrap();
        let list = daemons["spec"]["template"]["spec"].pointer(list).unwrap();
        let mut items = list.as_array().unwrap().iter();
        items.find(|it| it["name"] == name).cloned()
    };
    for (setting, variable) in [
        ("dns_ttl = '2m'", "TOLLGATE_DNS_TTL"),
        ("zone = 'a'", "TOLLGATE_ZONE"),
        ("workers = 2", "TOLLGATE_WORKERS"),
    ] {
        assert_eq!(named(setting, "/containers/0/env", variable), None);
    }
    let workers = named("", "/containers/0/env", "TOLLGATE_WORKERS").unwrap();
    assert_eq!(
        workers["valueFrom"]["resourceFieldRef"]["resource"],
        "limits.cpu"
    );
    let data = |settings| named(settings, "/volumes", "tollgate-data").unwrap()["emptyDir"].take();
    assert_eq!(data(""), json!({}));
    assert_eq!(data("events.webhook = 'http://hook'"), json!({}));
    assert_eq!(data("[persistence]"), json!({}));
    assert_rejected(&json!({"settings": "[log]\nformat = 'text'"}), "with dots");
}

#[test]
#[ignore = "needs helm"]
fn the_zone_and_the_dns_ttl_are_environment_variables() {
    let variable = |values: Value, name: &str| {
        let objects = render(&values).unwrap();
        assert_eq!(node_file(&objects), node_file(&render(&json!({})).unwrap()));
        let daemons = objects.iter().find(|it| it["kind"] == "DaemonSet").unwrap();
        let node = &daemons["spec"]["template"]["spec"]["containers"][0];
        let mut variables = node["env"].as_array().unwrap().iter();
        let found = variables.find(|it| it["name"] == name)?;
        let field = found.pointer("/valueFrom/fieldRef/fieldPath");
        Some(field.unwrap_or_else(|| &found["value"]).clone())
    };
    // `helm upgrade --reuse-values` leaves a new value unset, as null does.
    let ttl = |ttl: Value| variable(json!({"dnsTtl": ttl}), "TOLLGATE_DNS_TTL");
    assert_eq!(ttl(Value::Null), Some(json!("30s")));
    assert_eq!(ttl(json!("1m")), Some(json!("1m")));
    assert_eq!(ttl(json!("")), None);

    let zone = |zone: Value| variable(json!({"zone": zone}), "TOLLGATE_ZONE").unwrap();
    assert_eq!(zone(Value::Null), "spec.nodeName");
    assert_eq!(zone(json!({"name": "eu-1a"})), "eu-1a");
    assert_eq!(zone(json!({"label": "a/b"})), "metadata.labels['a/b']");
    assert_rejected(&json!({"zone": {"name": "a", "label": "b"}}), "not both");
    assert_rejected(&json!({"zone": {"name": "a b"}}), "does not match pattern");
}

#[test]
#[ignore = "needs helm"]
fn the_counter_budget_must_be_below_the_memory_limit() {
    let values = |budget: u32, limit: &Value| json!({"maxMemoryMb": budget, "resources": {"limits": {"memory": limit}}});
    for (limit, largest) in [
        (json!("512Mi"), 511),
        (json!("1.5Gi"), 1535),
        (json!("500M"), 476),
        (json!("1e9"), 953),
        (json!(536_870_912), 511),
    ] {
        render(&values(largest, &limit)).unwrap();
        assert_rejected(
            &values(largest + 1, &limit),
            "must be below resources.limits.memory",
        );
    }
    assert_rejected(&values(256, &json!("512MB")), "not a Kubernetes quantity");
    render(&values(2048, &Value::Null)).unwrap();
    render(&json!({"maxMemoryMb": 2048, "resources": null})).unwrap();
}

#[test]
#[ignore = "needs helm"]
fn enabled_protocols_get_their_files_ports_and_policy() {
    let mut values = json!({
        "grpc": {"enabled": true, "tokenSecret": "a", "tlsSecret": "b", "clientCertificates": true},
        "envoy": {"configMap": "c"},
        "redis": {"enabled": true, "tokenSecret": "d", "tlsSecret": "e", "clientCertificates": true},
        "events": {"webhookSecret": "f"},
        "http3": false,
    });
    let objects = render(&values).unwrap();
    let config = node_file(&objects);
    let daemons = objects.iter().find(|it| it["kind"] == "DaemonSet").unwrap();
    let pod = &daemons["spec"]["template"]["spec"];
    for (path, kind, source) in [
        (&config["grpc"]["token_file"], "/secret/secretName", "a"),
        (&config["grpc"]["key"], "/secret/secretName", "b"),
        (&config["grpc"]["authority"], "/secret/secretName", "b"),
        (&config["envoy"]["config"], "/configMap/name", "c"),
        (&config["redis"]["token_file"], "/secret/secretName", "d"),
        (&config["redis"]["key"], "/secret/secretName", "e"),
        (&config["redis"]["authority"], "/secret/secretName", "e"),
        (
            &config["events"]["webhook_secret_file"],
            "/secret/secretName",
            "f",
        ),
    ] {
        let path = Path::new(path.as_str().unwrap());
        let mut mounts = pod["containers"][0]["volumeMounts"]
            .as_array()
            .unwrap()
            .iter();
        let mount = mounts.find(|it| path.starts_with(it["mountPath"].as_str().unwrap()));
        let mut volumes = pod["volumes"].as_array().unwrap().iter();
        let volume = volumes.find(|it| it["name"] == mount.unwrap()["name"]);
        assert_eq!(volume.unwrap().pointer(kind).unwrap(), source);
    }
    assert_eq!(config["redis"]["listen"], "0.0.0.0:7603");
    assert_eq!(config["quic"]["http3"], false);
    let grpc = json!({"name": "grpc", "port": 7602});
    assert!(objects.iter().any(|it| it["spec"]["ports"][1] == grpc));
    let rule = &network_policy(&values)["ingress"][2];
    assert_eq!(rule["ports"], json!([{"port": 7602}, {"port": 7603}]));

    // A rule without sources would open the ports to everyone.
    values["networkPolicy"] = json!({"clientsFrom": [], "servicePorts": []});
    assert_eq!(network_policy(&values), network_policy(&json!({})));

    values["unixSockets"] = json!(true);
    assert_rejected(&values, "only in sidecar mode");
    values["mode"] = json!("sidecar");
    let config = node_file(&render(&values).unwrap());
    assert_eq!(config["grpc"]["socket"], "/run/tollgate-sockets/grpc.sock");

    assert_rejected(
        &json!({"grpc": {"enabled": true, "tokenSecret": "a"}}),
        "envoy.configMap",
    );
    let mut open = json!({"redis": {"enabled": true}});
    assert_rejected(&open, "redis.require_token = false");
    open["settings"] = json!("redis.require_token = false");
    render(&open).unwrap();
    let unset = json!({"http": null, "grpc": null, "envoy": null, "redis": null, "events": null, "http3": null});
    assert_eq!(render(&unset), render(&json!({})));
}

#[test]
#[ignore = "needs helm"]
fn a_pod_is_probed_and_scraped_over_tls() {
    let values = json!({
        "certificates": {"from": "secret"},
        "http": {"tlsSecret": "tollgate-tls"},
        "podMonitor": {"enabled": true},
    });
    let objects = render(&values).unwrap();
    let spec = |kind: &str| &objects.iter().find(|it| it["kind"] == kind).unwrap()["spec"];
    let node = &spec("DaemonSet")["template"]["spec"]["containers"][0];
    for probe in ["startupProbe", "livenessProbe", "readinessProbe"] {
        assert_eq!(node[probe]["httpGet"]["scheme"], "HTTPS");
    }
    let scrape = &spec("PodMonitor")["podMetricsEndpoints"][0];
    assert_eq!(scrape["scheme"], "https");
    assert_eq!(scrape["tlsConfig"]["ca"]["secret"]["name"], "tollgate-tls");
    let pod = Pod::of(&objects);
    pod.run_until_ready(pod.mount("tollgate").path(), "tollgate");

    assert_rejected(&json!({"settings": "http.authority = 'a'"}), "probes");
    assert_rejected(&json!({"settings": "http.certificate = 'a'"}), "probes");
    assert_rejected(&json!({"redis": {"clientCertificates": true}}), "tlsSecret");
}

#[test]
#[ignore = "needs helm"]
fn config_maps_of_teams_become_one_folder() {
    let objects = render(&json!({"policyConfigMaps": ["a", "b"]})).unwrap();
    assert_eq!(node_file(&objects)["policies"], "/etc/tollgate/policies");
    let daemons = objects.iter().find(|it| it["kind"] == "DaemonSet").unwrap();
    let sources = ["a", "b"].map(|name| {
        let item = json!({"key": "policies.toml", "path": format!("{name}.toml")});
        json!({"configMap": {"name": name, "items": [item]}})
    });
    let volume = json!({"name": "tollgate-policies", "projected": {"sources": sources}});
    assert_eq!(daemons["spec"]["template"]["spec"]["volumes"][1], volume);
}

#[test]
#[ignore = "needs helm"]
fn files_of_networks_are_mounted_beside_the_policies() {
    let objects = render(&json!({"networkConfigMaps": ["engines"]})).unwrap();
    let daemons = objects
        .iter()
        .find(|object| object["kind"] == "DaemonSet")
        .unwrap();
    let sources = ["tollgate-policies", "engines"].map(|name| json!({"configMap": {"name": name}}));
    let volume = json!({"name": "tollgate-policies", "projected": {"sources": sources}});
    assert_eq!(daemons["spec"]["template"]["spec"]["volumes"][1], volume);
}

#[test]
#[ignore = "needs helm"]
fn pods_take_labels_annotations_and_security_contexts() {
    let mesh = json!({"ports": [{"port": 4143}]});
    let values = json!({
        "podLabels": {"a": "1"}, "podAnnotations": {"b": "2"}, "networkPolicy": {"extraIngress": [mesh]},
        "securityContext": {"runAsUser": 1_000_680_000}, "podSecurityContext": {"fsGroup": 7},
        "service": {"opaque": true},
    });
    let objects = render(&values).unwrap();
    assert!(
        objects
            .iter()
            .any(|object| object["spec"]["ports"][0]["appProtocol"] == "tcp")
    );
    let daemons = objects
        .iter()
        .find(|object| object["kind"] == "DaemonSet")
        .unwrap();
    let pod = &daemons["spec"]["template"];
    assert_eq!(pod["metadata"]["labels"]["a"], "1");
    assert_eq!(pod["metadata"]["annotations"]["b"], "2");
    assert!(daemons["spec"]["selector"]["matchLabels"]["a"].is_null());
    assert_eq!(pod["spec"]["securityContext"], values["podSecurityContext"]);
    assert_eq!(
        pod["spec"]["containers"][0]["securityContext"],
        values["securityContext"]
    );
    assert!(
        network_policy(&values)["ingress"]
            .as_array()
            .unwrap()
            .contains(&mesh)
    );
}

fn node_file(objects: &[Value]) -> Value {
    let file = objects.iter().find_map(|object| {
        object["spec"]["template"]["metadata"]["annotations"]["tollgate/node.toml"].as_str()
    });
    toml::from_str(file.unwrap()).unwrap()
}

#[test]
#[ignore = "needs helm"]
fn the_chart_generates_no_secret_and_says_how_to_create_one() {
    let objects = render(&json!({})).unwrap();
    assert_eq!(objects, render(&json!({})).unwrap());
    assert!(objects.iter().all(|object| object["kind"] != "Secret"));
    let error = render_chart(Path::new(CHART), &json!({})).unwrap_err();
    assert!(
        error.contains("kubectl -n tollgate create secret generic tollgate-secret"),
        "{error}"
    );
}

#[test]
#[ignore = "needs helm"]
fn a_pod_starts_with_an_external_ca() {
    let values = json!({"certificates": {"from": "authority"}});
    let pod = Pod::of(&render_chart(Path::new(CHART), &values).unwrap());
    let folder = pod.mount("tollgate");
    // Twice: Kubernetes runs it again when the machine has restarted.
    pod.run_to_its_end(folder.path(), "tollgate-certificate");
    pod.run_to_its_end(folder.path(), "tollgate-certificate");
    pod.run_until_ready(folder.path(), "tollgate");
}

#[test]
#[ignore = "needs helm"]
fn a_stateful_set_saves_counters_on_its_claim() {
    let objects =
        render(&json!({"mode": "statefulset", "persistence": {"maxDiskMb": 512}})).unwrap();
    let set = &objects
        .iter()
        .find(|it| it["kind"] == "StatefulSet")
        .unwrap()["spec"];
    let (claim, pod) = (
        &set["volumeClaimTemplates"][0]["metadata"]["name"],
        &set["template"]["spec"],
    );
    let config = node_file(&objects);
    assert_eq!(config["persistence"]["max_disk_mb"], 512);
    let mount = json!({"name": claim, "mountPath": config["data_dir"]});
    assert!(
        pod["containers"][0]["volumeMounts"]
            .as_array()
            .unwrap()
            .contains(&mount)
    );
    assert!(
        pod["volumes"]
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["name"] != *claim)
    );
    assert!(
        objects
            .iter()
            .any(|it| it["metadata"]["name"] == "tollgate-http")
    );
}

#[test]
#[ignore = "needs helm"]
fn an_upgrade_keeps_the_certificates_and_closes_no_port_unasked() {
    let upgrade = |installed: &Value, values: Value| {
        render_over(installed, values).map(|objects| node_file(&objects))
    };
    let token = json!({"data": {"token": TOKEN}});
    let of_secret = json!({
        "ConfigMap/tollgate-node": {"data": {"node-2.toml": ""}},
        "Secret/tollgate-secret": token, "Secret/tollgate-service-token": token,
    });
    let of_ca = json!({
        "ConfigMap/tollgate-node": {"data": {"node.toml": "", "cluster.toml": ""}},
        "Secret/tollgate-cluster": token,
    });
    let sidecar = || json!({"mode": "sidecar", "networkPolicy": {"servicePorts": []}});

    let kept = upgrade(&of_secret, sidecar()).unwrap();
    assert!(kept["secret_file"].is_string() && kept["http"]["open_on_loopback"] == true);
    assert_eq!(
        kept["http"]["service_token_file"],
        "/etc/tollgate/service-token/token"
    );
    let kept = upgrade(&of_ca, sidecar()).unwrap();
    assert!(kept["secret_file"].is_null() && kept["http"]["service_token_file"].is_null());

    for (installed, other) in [(&of_secret, "authority"), (&of_ca, "secret")] {
        let error = upgrade(installed, json!({})).unwrap_err();
        assert!(error.contains("http.require_token = false"), "{error}");
        let mut values = json!({"settings": "http.require_token = false"});
        upgrade(installed, values.clone()).unwrap();
        values["certificates"] = json!({"from": other});
        let error = upgrade(installed, values).unwrap_err();
        assert!(error.contains("would reset its counters"), "{error}");
    }
    for choice in [true, false] {
        let mut installed = of_secret.clone();
        installed["ConfigMap/tollgate-node"]["data"] =
            json!({"node.toml": format!("http.require_token = {choice}")});
        assert_eq!(
            upgrade(&installed, json!({})).unwrap()["http"]["require_token"],
            choice
        );
    }
    // This may be an upgrade through `helm template`.
    assert_rejected(
        &json!({"http": {"serviceTokenSecret": "a"}}),
        "http.require_token = false",
    );
}

#[test]
#[ignore = "needs helm"]
fn a_release_remembers_its_choices_and_leaves_the_files_of_0_11_alone() {
    let files = json!({"node.toml": "http.require_token = true\n", "cluster.toml": "name = 'a'\n"});
    let mut installed = json!({
        "ConfigMap/tollgate-node": {"data": files},
        "Secret/tollgate-cluster": {"data": {"token": TOKEN}},
    });
    let values = json!({"settings": "http.require_token = false"});
    let first = render_over(&installed, values).unwrap();
    assert_eq!(
        object_named(&first, "tollgate-node").unwrap()["data"],
        files
    );

    installed["ConfigMap/tollgate-policies"] =
        object_named(&first, "tollgate-policies").unwrap().clone();
    for has_files in [true, false] {
        let objects = render_over(&installed, json!({})).unwrap();
        assert_eq!(node_file(&objects), node_file(&first));
        assert_eq!(object_named(&objects, "tollgate-node").is_some(), has_files);
        installed["ConfigMap/tollgate-node"] = json!({});
    }
}

#[test]
#[ignore = "needs helm"]
fn a_closed_port_needs_a_token_for_its_callers() {
    let closed = "http.require_token = true";
    let with_role = |role: &str| json!({"settings": format!("[[http.token]]\nrole = '{role}'")});
    let sidecar = |settings: &str| json!({"mode": "sidecar", "networkPolicy": {"servicePorts": []}, "settings": settings});
    let variable = json!([{"name": "TOLLGATE_REQUIRE_TOKEN", "value": "true"}]);
    for keys in [
        json!({"token": TOKEN}),
        json!({"token": TOKEN, "service-token": ""}),
    ] {
        let installed = json!({
            "Secret/tollgate-secret": {"data": keys},
            "Secret/mine": {"data": {"token": TOKEN}},
            "Secret/other": {"data": {"password": TOKEN}},
        });
        for values in [
            json!({}),
            json!({"settings": closed}),
            json!({"settings": "http.require_token = false", "extraEnv": variable}),
            json!({"http": {"serviceTokenSecret": "other"}}),
            with_role("read"),
            sidecar(closed),
        ] {
            let error = render_over(&installed, values).unwrap_err();
            assert!(error.contains("callers have none"), "{error}");
        }
        for values in [
            json!({"settings": "http.require_token = false"}),
            json!({"settings": "http.service_token_file = '/mine'"}),
            json!({"settings": closed, "http": {"serviceTokenSecret": "mine"}}),
            with_role("check"),
            sidecar(""),
        ] {
            render_over(&installed, values).unwrap();
        }
    }
}

#[test]
#[ignore = "needs helm"]
fn a_daemon_set_surges_only_on_a_single_host_or_on_request() {
    let strategy = |hosts: u32, own: &Value| {
        let installed =
            json!({"DaemonSet/tollgate": {"status": {"desiredNumberScheduled": hosts}}});
        let values = json!({"secrets": {"existing": "a"}, "daemonset": {"updateStrategy": own}});
        let objects = render_over(&installed, values).unwrap();
        let daemons = objects.iter().find(|object| object["kind"] == "DaemonSet");
        daemons.unwrap()["spec"]["updateStrategy"].clone()
    };
    let on_delete = json!({"type": "OnDelete"});
    for (hosts, surge) in [(0, 0), (1, 1), (2, 0)] {
        // `helm upgrade --reuse-values` leaves a new value unset, as null does.
        assert_eq!(
            strategy(hosts, &Value::Null)["rollingUpdate"],
            json!({"maxUnavailable": 1 - surge, "maxSurge": surge})
        );
        assert_eq!(strategy(hosts, &on_delete), on_delete);
    }
    let mut values = json!({"daemonset": {"updateStrategy": on_delete}});
    values["mode"] = json!("statefulset");
    assert_rejected(&values, "daemonset.updateStrategy is ignored");
}

#[test]
#[ignore = "needs helm"]
fn the_preflight_checks_a_node_as_it_would_start() {
    let objects = render(&json!({"http": {"tlsSecret": "tollgate-tls"}})).unwrap();
    let job = object_named(&objects, "tollgate-preflight-node").unwrap();
    assert_eq!(
        job["metadata"]["annotations"]["helm.sh/hook"],
        "pre-upgrade"
    );
    assert!(job["spec"]["template"]["metadata"]["labels"]["tollgate/cluster"].is_null());
    let mut hooks = objects.clone();
    hooks.retain(|object| object == job || object["kind"] == "ConfigMap");
    assert_eq!(node_file(&hooks), node_file(&objects));
    let pod = Pod::of(&hooks);
    pod.run_to_its_end(pod.mount("tollgate").path(), "tollgate");

    let mount = json!([{"name": "a", "mountPath": "/a"}]);
    for (volumes, is_checked) in [
        (json!([{"name": "a", "emptyDir": {}}]), true),
        (json!([{"name": "a", "persistentVolumeClaim": {}}]), false),
        // The parent chart's pod has it.
        (json!([]), false),
    ] {
        let objects =
            render(&json!({"extraVolumes": volumes, "extraVolumeMounts": mount})).unwrap();
        let job = object_named(&objects, "tollgate-preflight-node");
        assert_eq!(job.is_some(), is_checked, "{volumes}");
    }
}

#[test]
#[ignore = "needs helm"]
fn new_policies_must_also_suit_the_images_that_still_run() {
    let pod = |cluster: &str, image: &str, ready: &str| {
        json!({
            "metadata": {"labels": {"tollgate/cluster": cluster}},
            "spec": {"containers": [{"name": "tollgate", "image": image}, {"name": "a", "image": "a"}]},
            "status": {"conditions": [{"type": "Ready", "status": ready}]},
        })
    };
    let installed = json!({
        "ConfigMap/tollgate-policies": {"data": {"policies.toml": "# old\n"}},
        "Pod/": {"items": [
            pod("prod", "tollgate:old", "True"), pod("prod", "tollgate:new", "True"),
            pod("prod", "tollgate:missing", "False"), pod("other", "tollgate:other", "True"),
        ]},
    });
    for (policies, expected) in [
        ("# old", &["tollgate:new"][..]),
        ("# new", &["tollgate:new", "tollgate:old"]),
    ] {
        let values =
            json!({"secrets": {"existing": "a"}, "image": {"tag": "new"}, "policies": policies});
        let objects = render_over(&installed, values).unwrap();
        let job = objects.iter().find(|object| object["kind"] == "Job");
        let containers = &job.unwrap()["spec"]["template"]["spec"]["containers"];
        let containers = containers.as_array().unwrap().iter();
        let images = Vec::from_iter(containers.map(|container| &container["image"]));
        assert_eq!(images, expected);
    }
}

#[test]
#[ignore = "needs helm"]
fn a_sidecar_saves_its_state_in_the_pod_unless_settings_decide() {
    let saved = |mut values: Value| {
        values["mode"] = json!("sidecar");
        values["networkPolicy"] = json!({"servicePorts": []});
        node_file(&render(&values).unwrap())["persistence"].take()
    };
    let default = json!({"interval": "1s", "min_window": "1m", "max_disk_mb": 256});
    assert_eq!(saved(json!({})), default);
    // `helm upgrade --reuse-values` leaves a new value unset, as null does.
    assert_eq!(saved(json!({"sidecar": {"maxDiskMb": null}})), default);
    assert_eq!(saved(json!({"sidecar": {"maxDiskMb": 0}})), false);
    assert_eq!(saved(json!({"settings": "[persistence]"})), json!({}));
}

#[test]
#[ignore = "needs helm"]
fn the_node_learns_its_token_file_and_whether_its_directory_is_temporary() {
    let (temporary, token) = ("TOLLGATE_TEMPORARY_DATA_DIR", "TOLLGATE_TOKEN_FILE");
    let own = |name| json!({"extraEnv": [{"name": name, "value": "own"}]});
    for (values, name, expected) in [
        (json!({}), temporary, &["true"][..]),
        (json!({"mode": "statefulset"}), temporary, &[]),
        (json!({"settings": "data_dir = '/mine'"}), temporary, &[]),
        (own(temporary), temporary, &["own"]),
        (json!({}), token, &["/etc/tollgate/cluster/token"]),
        (
            json!({"settings": "http.token_file = '/mine' # a"}),
            token,
            &["/mine"],
        ),
        (
            json!({"settings": "http.token_file = '../mine'"}),
            token,
            &[],
        ),
        (own(token), token, &["own"]),
    ] {
        let pod = nodes_pod(&values);
        let variables = pod["containers"][0]["env"].as_array().unwrap().iter();
        let found = variables.filter(|variable| variable["name"] == name);
        let found = Vec::from_iter(found.map(|variable| &variable["value"]));
        assert_eq!(found, expected, "{values}");
    }
}

#[test]
#[ignore = "needs helm"]
fn the_service_gets_its_url_and_the_token_that_the_node_reads() {
    let mut values = json!({"mode": "sidecar", "sidecar": {"example": true}, "networkPolicy": {"servicePorts": []}});
    for (own, name, key, file) in [
        (
            "",
            "tollgate-secret",
            "service-token",
            "cluster/service-token",
        ),
        ("mine", "mine", "token", "service-token/token"),
    ] {
        values["http"] = json!({"serviceTokenSecret": own});
        let expected = json!([
            {"name": "TOLLGATE_URL", "value": "http://127.0.0.1:7600"},
            {"name": "TOLLGATE_TOKEN", "valueFrom": {"secretKeyRef": {"name": name, "key": key}}},
        ]);
        assert_eq!(nodes_pod(&values)["containers"][0]["env"], expected);
        let http = &node_file(&render(&values).unwrap())["http"];
        assert_eq!(http["service_token_file"], format!("/etc/tollgate/{file}"));
    }
}

#[test]
#[ignore = "needs helm"]
fn the_preflight_job_reads_the_new_policies_beside_the_other_files() {
    let job = |objects: &[Value]| {
        objects
            .iter()
            .find(|object| object["kind"] == "Job")
            .cloned()
    };
    assert_eq!(job(&render(&json!({"preflight": false})).unwrap()), None);
    let values = json!({
        "policies": "\n# new", "imagePullSecrets": [{"name": "pull"}],
        "policyConfigMaps": ["tollgate-policies", "team"], "networkConfigMaps": ["engines"],
    });
    let objects = render(&values).unwrap();
    assert!(
        objects
            .iter()
            .any(|object| object["data"]["policies.toml"] == values["policies"])
    );
    let pod = job(&objects).unwrap()["spec"]["template"].take();
    let sources = pod["spec"]["volumes"][0]["projected"]["sources"]
        .as_array()
        .unwrap();
    let names = Vec::from_iter(sources.iter().map(|source| &source["configMap"]["name"]));
    assert_eq!(names, ["tollgate-preflight", "team", "engines"]);
    assert_eq!(pod["spec"]["imagePullSecrets"], values["imagePullSecrets"]);
    assert!(pod["metadata"]["labels"]["tollgate/cluster"].is_null());
}

#[test]
#[ignore = "needs helm"]
fn the_digest_and_the_spread_constraints_reach_the_pod() {
    let zones = json!({"maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule"});
    let pod = nodes_pod(&json!({
        "mode": "statefulset", "statefulset": {"topologySpreadConstraints": [zones]},
        "image": {"tag": "a", "digest": "sha256:1"},
    }));
    assert_eq!(pod["containers"][0]["image"], "tollgate:a@sha256:1");
    let mut expected = zones;
    expected["labelSelector"] = json!({"matchLabels": {"tollgate/cluster": "prod"}});
    assert_eq!(pod["topologySpreadConstraints"], json!([expected]));
}

#[test]
#[ignore = "needs helm"]
fn an_ignored_value_causes_a_warning_and_fails_the_preflight() {
    for table in ["image", "secrets", "resources", "daemonset", "statefulset"] {
        assert_rejected(&json!({table: {"misspelt": "a"}}), "misspelt");
    }
    let sidecar = "mode=sidecar,networkPolicy.servicePorts=null";
    for (values, ignored) in [
        (
            "mode=statefulset,persistence.size=9Gi,statefulset.replicas=5",
            None,
        ),
        (&format!("{sidecar},persistence.interval=2s"), None),
        ("policyConfigMaps={a}", None),
        (
            "mode=statefulset,daemonset.priorityClassName=a",
            Some("daemonset.priorityClassName"),
        ),
        ("statefulset.replicas=5", Some("statefulset.replicas")),
        (
            &format!("{sidecar},persistence.size=9Gi"),
            Some("persistence.size"),
        ),
        ("policyConfigMaps={a},policies=b", Some("policies")),
    ] {
        let helm = |preflight: bool| {
            let mut helm = Command::new(program("helm"));
            helm.args([
                "template",
                CHART,
                "--set",
                &format!("{values},preflight={preflight},secrets.existing=a"),
            ]);
            helm.output().unwrap()
        };
        let (warned, checked) = (helm(false), helm(true));
        assert!(warned.status.success(), "{warned:?}");
        assert_eq!(checked.status.success(), ignored.is_none(), "{values}");
        for output in [text(&warned.stdout), text(&checked.stderr)] {
            assert_eq!(
                output.matches(" is ignored").count(),
                ignored.iter().count(),
                "{values}"
            );
            assert!(ignored.is_none_or(|name| output.contains(&format!("{name} is ignored"))));
        }
    }
}

/// The pod of the `DaemonSet` or `StatefulSet`.
fn nodes_pod(values: &Value) -> Value {
    let objects = render(values).unwrap();
    let nodes = objects
        .iter()
        .find(|object| object["apiVersion"] == "apps/v1");
    nodes.unwrap()["spec"]["template"]["spec"].clone()
}

pub(super) fn render(values: &Value) -> Result<Vec<Value>, String> {
    let mut values = values.clone();
    values["secrets"]["existing"] = json!("tollgate-secret");
    render_chart(Path::new(CHART), &values)
}

/// Renders an upgrade of the `installed` objects, whose keys are `KIND/NAME`.
///
/// `helm template` has no cluster, so a copy of the chart reads them from its values.
fn render_over(installed: &Value, mut values: Value) -> Result<Vec<Value>, String> {
    let directory = tempfile::tempdir().unwrap();
    let chart = directory.path().join("tollgate");
    let copied = Command::new("cp").args(["-R", CHART]).arg(&chart).status();
    assert!(copied.unwrap().success());
    let template = chart.join("templates/_access.tpl");
    let stubbed = fs::read_to_string(&template).unwrap().replace(
        "lookup (index . 1) (index . 2) (first .).Release.Namespace (last .)",
        r#"get (first .).Values.global (print (index . 2) "/" (last .)) | default dict"#,
    );
    fs::write(template, stubbed).unwrap();
    values["global"] = installed.clone();
    render_chart(&chart, &values)
}

fn object_named<'a>(objects: &'a [Value], name: &str) -> Option<&'a Value> {
    let mut objects = objects.iter();
    objects.find(|object| object["metadata"]["name"] == name)
}

/// Returns the rendered objects, or Helm's error message.
fn render_chart(chart: &Path, values: &Value) -> Result<Vec<Value>, String> {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, values.to_string()).unwrap();
    let output = Command::new(program("helm"))
        .args(["template", "--namespace", "tollgate"])
        .arg(chart)
        .args(["--kube-version", "1.30", "--values"])
        .arg(file.path())
        .output()
        .unwrap();
    if output.status.success() {
        Ok(serde_saphyr::from_multiple(&text(&output.stdout)).unwrap())
    } else {
        Err(text(&output.stderr))
    }
}

fn network_policy(values: &Value) -> Value {
    let objects = render(values).unwrap();
    let policy = objects
        .iter()
        .find(|object| object["kind"] == "NetworkPolicy");
    policy.unwrap()["spec"].clone()
}

#[track_caller]
fn assert_rejected(values: &Value, cause: &str) {
    let error = render(values)
        .map(drop)
        .expect_err("the chart accepted the values");
    assert!(error.contains(cause), "{error}");
}
