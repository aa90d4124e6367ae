//! Describes the calls of Envoy's service that a [`Tap`] samples.

use std::sync::Arc;

use tollgate_envoy::messages::{Code, Descriptor, Request, Response, Status};

use super::{
    Candidate, Tap, TappedCheck, TappedLimit,
    describe::{counted, shorten},
    filter::passes,
};

const MAX_DESCRIPTORS: usize = 64;

impl Tap {
    #[cold]
    pub(crate) fn observe_envoy(self: &Arc<Self>, request: &Request, response: &Response) {
        let has = |name: &str, value: &str| {
            let mut entries = request.descriptors.iter().flat_map(|it| &it.entries);
            (name == "domain" && request.domain == value)
                || entries.any(|entry| {
                    let [key, sent] =
                        [&entry.key, &entry.value].map(|text| String::from_utf8_lossy(text));
                    passes(&self.default_masks, (&key, &sent), (name, value))
                })
        };
        let mut candidate = Candidate::OPAQUE;
        candidate.has = &has;
        let Some(sample) = self.sample(&candidate) else {
            return;
        };
        let descriptors = request.descriptors.iter().zip(&response.statuses);
        let limits = descriptors.map(|(descriptor, status)| self.descriptor(descriptor, status));
        let domain = shorten(String::from_utf8_lossy(&request.domain));
        sample.record(TappedCheck {
            call: "envoy".to_owned(),
            attributes: [("domain".to_owned(), domain)].into(),
            allowed: Some(response.overall_code() == Code::Ok),
            limits: limits.take(MAX_DESCRIPTORS).collect(),
            ..TappedCheck::default()
        });
    }

    fn descriptor(&self, descriptor: &Descriptor, status: &Status) -> TappedLimit {
        let entries = descriptor.entries.iter().map(|entry| {
            let [key, value] = [&entry.key, &entry.value].map(|text| String::from_utf8_lossy(text));
            match &*key {
                // Envoy's name for a constant only looks like that of a credential.
                "generic_key" => format!("{key}={value}"),
                _ => format!("{key}={}", self.default_masks.display_value(&key, &value)),
            }
        });
        TappedLimit {
            name: shorten(entries.collect::<Vec<_>>().join(", ")),
            applies: status.current_limit.is_some(),
            summary: match status.current_limit {
                Some(_) => counted(status.code() == Code::Ok, status.limit_remaining.into()),
                None => "no rule limits it".to_owned(),
            },
        }
    }
}
