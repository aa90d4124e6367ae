//! Export settings from `traces.collector` and the standard `OTEL_*` variables.
//!
//! The OpenTelemetry libraries read the variable for compression. They depart from the specification for empty and
//! percent-encoded values, so the others are read here.

use std::time::Duration;

use opentelemetry_otlp::Protocol;
use percent_encoding::percent_decode_str;
use reqwest::Url;
use thiserror::Error;
use tollgate_config::NodeUrl;

const TRACES_PATH: &str = "/v1/traces";
/// Stands for a timeout of 0, which means none.
const NO_TIMEOUT: Duration = Duration::from_secs(365 * 86_400);

/// Where and how spans are exported.
pub(super) struct Settings {
    pub(super) endpoint: Url,
    pub(super) protocol: Protocol,
    /// For one batch, including retries.
    pub(super) timeout: Duration,
    /// How long the first span of a batch waits for more.
    pub(super) batch_delay: Duration,
    pub(super) service_name: Option<String>,
    pub(super) headers: Vec<(String, String)>,
    pub(super) resource_attributes: Vec<(String, String)>,
    pub(super) ca_file: Option<String>,
    /// The certificate and key files for mutual TLS.
    pub(super) identity_files: Vec<String>,
}

/// An invalid variable. Its value is left out because it may hold credentials.
#[derive(Debug, Error)]
#[error("{name} must be {expected}")]
pub(super) struct VariableError {
    name: String,
    expected: &'static str,
}

impl Settings {
    /// Returns `None` if export is off. `collector` takes precedence over the endpoint variables.
    pub(super) fn resolve(
        collector: Option<&NodeUrl>,
        environment: &dyn Fn(&str) -> Option<String>,
    ) -> Result<Option<Self>, VariableError> {
        let variable = |name: &str| {
            let value = environment(name)?.trim().to_owned();
            (!value.is_empty()).then(|| Variable {
                name: name.to_owned(),
                value,
            })
        };
        let otlp = |suffix: &str| {
            variable(&format!("OTEL_EXPORTER_OTLP_TRACES_{suffix}"))
                .or_else(|| variable(&format!("OTEL_EXPORTER_OTLP_{suffix}")))
        };
        if variable("OTEL_SDK_DISABLED").is_some_and(|it| it.is("true"))
            || variable("OTEL_TRACES_EXPORTER").is_some_and(|it| it.is("none"))
            || variable("OTEL_TRACES_SAMPLER").is_some_and(|it| it.is("always_off"))
        {
            return Ok(None);
        }
        let endpoint = match (collector, otlp("ENDPOINT")) {
            (Some(base), _) => with_traces_path(base.url().clone()),
            (None, Some(exact)) if exact.name.contains("TRACES") => exact.url()?,
            (None, Some(base)) => with_traces_path(base.url()?),
            (None, None) => return Ok(None),
        };
        let protocol = match otlp("PROTOCOL") {
            Some(it) if it.is("http/protobuf") => Protocol::HttpBinary,
            Some(it) if it.is("http/json") => Protocol::HttpJson,
            // `traces.collector` takes JSON over HTTP, even if the environment describes a gRPC endpoint.
            Some(_) | None if collector.is_some() => Protocol::HttpJson,
            Some(it) => return Err(it.invalid("http/json or http/protobuf")),
            None => Protocol::HttpBinary,
        };
        let identity = ["CLIENT_CERTIFICATE", "CLIENT_KEY"]
            .into_iter()
            .filter_map(otlp);
        Ok(Some(Self {
            endpoint,
            protocol,
            timeout: match duration(otlp("TIMEOUT"), 10_000) {
                Duration::ZERO => NO_TIMEOUT,
                timeout => timeout,
            },
            batch_delay: duration(variable("OTEL_BSP_SCHEDULE_DELAY"), 1000),
            service_name: variable("OTEL_SERVICE_NAME").map(|it| it.value),
            headers: pairs(otlp("HEADERS")),
            resource_attributes: pairs(variable("OTEL_RESOURCE_ATTRIBUTES")),
            ca_file: otlp("CERTIFICATE").map(|it| it.value),
            identity_files: identity.map(|it| it.value).collect(),
        }))
    }
}

struct Variable {
    name: String,
    value: String,
}

impl Variable {
    fn is(&self, value: &str) -> bool {
        self.value.eq_ignore_ascii_case(value)
    }

    fn url(self) -> Result<Url, VariableError> {
        let url = Url::parse(&self.value).ok();
        url.filter(|url| matches!(url.scheme(), "http" | "https"))
            .ok_or_else(|| self.invalid("an http:// or https:// URL"))
    }

    fn invalid(self, expected: &'static str) -> VariableError {
        VariableError {
            name: self.name,
            expected,
        }
    }
}

fn with_traces_path(mut url: Url) -> Url {
    let prefix = url
        .path()
        .trim_end_matches('/')
        .trim_end_matches(TRACES_PATH);
    url.set_path(&format!("{prefix}{TRACES_PATH}"));
    url
}

/// Parses `name=value` pairs, separated by commas and percent-encoded.
fn pairs(variable: Option<Variable>) -> Vec<(String, String)> {
    let decode = |text: &str| {
        percent_decode_str(text.trim())
            .decode_utf8_lossy()
            .into_owned()
    };
    let text = variable.map(|it| it.value).unwrap_or_default();
    let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
    pairs
        .map(|(name, value)| (decode(name), decode(value)))
        .collect()
}

fn duration(variable: Option<Variable>, default_ms: u32) -> Duration {
    let millis = variable.and_then(|variable| {
        let millis = variable.value.parse().ok();
        if millis.is_none() {
            let error = variable.invalid("a whole number of milliseconds");
            tracing::warn!(%error, default_ms, "ignoring an invalid environment variable");
        }
        millis
    });
    Duration::from_millis(millis.unwrap_or(default_ms).into())
}

#[cfg(test)]
mod tests {
    use opentelemetry_otlp::Protocol;

    use super::{NO_TIMEOUT, Settings};

    const BASE: &str = "OTEL_EXPORTER_OTLP_ENDPOINT";
    const EXACT: &str = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";
    const GRPC: (&str, &str) = ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");

    fn endpoint(collector: &str, variables: &[(&str, &str)]) -> String {
        let environment = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.to_owned());
        match Settings::resolve(collector.parse().ok().as_ref(), &environment) {
            Ok(Some(settings)) => settings.endpoint.to_string(),
            Ok(None) => "off".to_owned(),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn the_most_specific_endpoint_applies() {
        let base = (BASE, "https://base/otlp/");
        let exact = (EXACT, "http://exact/in?a=1");
        assert_eq!(endpoint("", &[]), "off");
        assert_eq!(
            endpoint("", &[base, (EXACT, "")]),
            "https://base/otlp/v1/traces"
        );
        assert_eq!(endpoint("", &[base, exact]), exact.1);
        assert_eq!(
            endpoint("http://file", &[base, exact, GRPC]),
            "http://file/v1/traces"
        );
        assert_eq!(
            endpoint("http://file/v1/traces", &[]),
            "http://file/v1/traces"
        );
        assert_eq!(endpoint("", &[base, ("OTEL_SDK_DISABLED", "True")]), "off");
        assert_eq!(
            endpoint("", &[base, ("OTEL_TRACES_EXPORTER", "none")]),
            "off"
        );
    }

    #[test]
    fn defaults_and_special_values_follow_the_specification() {
        let variables = [(BASE, "http://base"), ("OTEL_EXPORTER_OTLP_TIMEOUT", "0")];
        let environment = |name: &str| Some(variables.iter().find(|it| it.0 == name)?.1.to_owned());
        for (collector, protocol) in [
            ("", Protocol::HttpBinary),
            ("http://file", Protocol::HttpJson),
        ] {
            let settings = Settings::resolve(collector.parse().ok().as_ref(), &environment);
            let settings = settings.unwrap().unwrap();
            assert_eq!(
                (settings.protocol, settings.timeout),
                (protocol, NO_TIMEOUT)
            );
        }
        let with_sampler =
            |sampler| endpoint("", &[variables[0], ("OTEL_TRACES_SAMPLER", sampler)]);
        assert_eq!(with_sampler("always_off"), "off");
        assert_eq!(
            with_sampler("parentbased_always_off"),
            "http://base/v1/traces"
        );
    }

    #[test]
    fn errors_name_the_variable() {
        assert!(endpoint("", &[(BASE, "collector:4318")]).starts_with(BASE));
        assert!(endpoint("", &[(BASE, "http://base"), GRPC]).starts_with(GRPC.0));
    }
}
