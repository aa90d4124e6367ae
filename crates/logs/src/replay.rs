//! Turns logged requests into bodies for `POST /v1/check`.

use std::borrow::Cow;

use indicatif::ProgressBar;
use tokio::sync::mpsc;
use tollgate_limit::{AttributeRules, HashKey, MAX_ATTRIBUTES, Policies, Policy};

use super::report::Report;
use crate::{
    access_log::{
        ClientResolver, Fault, Fields, LogError, LogSet, ReadOptions, Record, attributes_as_given,
        fitting, printable,
    },
    arguments::ReplayArguments,
    command::{Failure, answers::CheckBody, logs},
    config::PolicyFile,
};

/// The most attribute names that are tried for one record. Some have no value or repeat.
const MAX_OFFERED: usize = 4 * MAX_ATTRIBUTES;

/// A check that is ready to send.
#[derive(Debug)]
pub(super) struct Check {
    pub(super) sequence: usize,
    /// The client, as the report shows it.
    pub(super) client: String,
    pub(super) body: Vec<u8>,
}

/// Reads checks from logs.
#[derive(Debug)]
pub(super) struct CheckReader {
    logs: LogSet,
    converter: Converter,
}

#[derive(Debug)]
struct Converter {
    policy: String,
    /// The policies of `--policies`; empty without that option.
    policies: Policies,
    fields: Fields,
    clients: ClientResolver,
    as_given: bool,
    sequence: usize,
    /// Checks that reached [`MAX_ATTRIBUTES`], and so may lack some.
    full: u64,
}

impl CheckReader {
    pub(super) fn open(
        arguments: &ReplayArguments,
        progress: &ProgressBar,
    ) -> Result<Self, Failure> {
        let ReplayArguments {
            log,
            more_logs,
            mapping,
            policy,
            ..
        } = arguments;
        let mut policies = Policies::new();
        if let Some(path) = &arguments.policies {
            policies = PolicyFile::load(path, &HashKey::new([0; 16]))?.policies;
            if policies.policy(policy).is_none() {
                return Err(Failure::Usage(format!(
                    "{}: unknown policy {policy:?}; select one with --policy",
                    path.display()
                )));
            }
        }
        let header = policies
            .policy(policy)
            .and_then(|it| it.rules().client_ip_header.as_deref());
        let fields = Fields {
            cost: arguments.cost.clone(),
            ..Fields::default()
        };
        let options = ReadOptions {
            form: arguments.format,
            fields: fields.clone(),
            ..ReadOptions::default()
        };
        Ok(Self {
            logs: logs::open(log, more_logs, mapping, options, progress)?,
            converter: Converter {
                clients: logs::client_resolver(mapping, header),
                policy: policy.clone(),
                policies,
                fields,
                as_given: mapping.as_given,
                sequence: 0,
                full: 0,
            },
        })
    }

    /// Queues every check, blocking while the queue is full. The report describes the logs only.
    pub(super) fn send_to(mut self, queue: &mpsc::Sender<Check>) -> (Report, Result<(), LogError>) {
        let stopped = |_| LogError::System("the replay workers stopped".to_owned());
        let result = self.logs.read(
            |record| self.converter.check(record),
            |check| queue.blocking_send(check).map_err(stopped),
        );
        let mut report = Report::default();
        report.unreadable = self.logs.summary.unreadable;
        report.unreadable_lines = self.logs.summary.faults;
        report.warnings = self.converter.clients.warnings();
        if self.converter.full > 0 {
            report.warnings.push(format!(
                "{} checks were cut off at {MAX_ATTRIBUTES} attributes. Pass --policies to send only \
                 those that the policy uses.",
                self.converter.full
            ));
        }
        (report, result)
    }
}

impl Converter {
    fn check(&mut self, record: &Record<'_>) -> Result<Check, Fault> {
        let cost = self.fields.cost_of(record)?;
        let client = self.clients.resolve(record)?;
        let policy = self.policies.policy(&self.policy);
        let field = |name: &str| -> Vec<Cow<'_, str>> {
            if name == "ip" {
                return Vec::from_iter(client.as_deref().map(Cow::Borrowed));
            }
            record
                .values(name)
                .map(|value| logs::field_value(policy, name, value))
                .collect()
        };
        let mut offered: Vec<String>;
        let extract = |rules: &AttributeRules, names| {
            if self.as_given {
                attributes_as_given(names, |name| field(name).into_iter().next())
            } else {
                rules.extract(names, field)
            }
        };
        let attributes = if let Some(policy) = policy {
            extract(policy.rules(), policy.attributes())
        } else {
            offered = record.attribute_names();
            offered.retain(|name| !name.contains(char::is_control));
            offered.truncate(MAX_OFFERED);
            let attributes = extract(&AttributeRules::default(), offered.as_slice());
            self.full += u64::from(attributes.iter().count() == MAX_ATTRIBUTES);
            attributes
        };
        let pairs = attributes
            .iter()
            .map(|(name, value)| (name, fitting(value)));
        let mut body = CheckBody::new(&self.policy, pairs);
        body.cost = (!self.fields.cost.is_empty()).then(|| cost.units());
        let masks_ip = policy
            .map(Policy::rules)
            .is_some_and(|it| it.mask.iter().any(|name| name == "ip"));
        let shown = if masks_ip {
            "***"
        } else {
            client.as_deref().unwrap_or("-")
        };
        self.sequence = self.sequence.wrapping_add(1);
        Ok(Check {
            sequence: self.sequence,
            client: printable(&fitting(shown)),
            body: body.bytes(),
        })
    }
}
