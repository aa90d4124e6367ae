//! One logged request as named fields, and the lookup from attribute names to those fields.
//!
//! An attribute is read from the field that `--field` names, else from the field of the same name, else from a well-known
//! one. Case, spaces and punctuation in a name are ignored. If `path` or `method` is mapped to a request line, the
//! corresponding part is used.

use std::borrow::Cow;

use super::{
    fields::whole_number,
    names::{ALIASES, TIME_NAMES, aliases, header_of, same_name},
    tokens::split_request,
};

pub(crate) const AUTHORIZATION: &str = "header.authorization";

/// The fields of one logged request. A repeated header has one field for each value.
#[derive(Debug, Default)]
pub(crate) struct Record<'a> {
    fields: Vec<(Cow<'a, str>, Cow<'a, str>)>,
    /// Pairs of an attribute and the field that holds it, from `--field`.
    renames: &'a [(String, String)],
}

impl<'a> Record<'a> {
    pub(super) fn push(&mut self, name: impl Into<Cow<'a, str>>, value: impl Into<Cow<'a, str>>) {
        self.fields.push((name.into(), value.into()));
    }

    /// Adds a field of a text format, where `-` means absent.
    pub(super) fn push_present(
        &mut self,
        name: impl Into<Cow<'a, str>>,
        value: impl Into<Cow<'a, str>>,
    ) {
        let value = value.into();
        if !value.is_empty() && value != "-" {
            self.push(name, value);
        }
    }

    /// Applies `--field`. A source such as `read+written` that is no field itself becomes the sum of its terms.
    pub(super) fn with_renames(mut self, renames: &'a [(String, String)]) -> Self {
        for (_, source) in renames.iter().filter(|(_, source)| source.contains('+')) {
            if !self.has(source) && source.split('+').any(|term| self.has(term.trim())) {
                self.push(source.as_str(), self.sum(source));
            }
        }
        self.renames = renames;
        self
    }

    /// The sum of the terms that have a value. If one is not a whole number, the result is that value.
    fn sum(&self, terms: &str) -> String {
        let mut sum: Option<u64> = None;
        for value in terms.split('+').filter_map(|term| self.value(term.trim())) {
            match whole_number(value).and_then(|digits| digits.parse().ok()) {
                Some(units) => sum = Some(sum.unwrap_or(0).saturating_add(units)),
                None => return value.to_owned(),
            }
        }
        sum.map(|it| it.to_string()).unwrap_or_default()
    }

    /// The field names, as logged.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.fields.iter().map(|(name, _)| name.as_ref())
    }

    /// The first raw value of an attribute.
    pub(crate) fn value(&self, attribute: &str) -> Option<&str> {
        self.values(attribute).next()
    }

    /// The raw values of an attribute. Only a header can have more than one.
    pub(crate) fn values<'s>(
        &'s self,
        attribute: &str,
    ) -> impl Iterator<Item = &'s str> + use<'s, 'a> {
        let source = self.source_of(attribute);
        let field = self.find(source);
        let is_header = source.starts_with("header.");
        let dash_is_absent = is_header || field != Some(attribute);
        let named = self
            .fields
            .iter()
            .filter(move |(name, _)| Some(name.as_ref()) == field);
        let from_request_line = field.is_none().then(|| self.request_part(source)).flatten();
        let (is_method, is_path) = (attribute == "method", attribute == "path");
        let may_be_request_line = (is_method || is_path) && source != attribute;
        named
            .map(move |(_, value)| {
                let parts = may_be_request_line.then(|| split_request(value)).flatten();
                match parts.filter(|_| value.contains(" HTTP/")) {
                    Some((method, _)) if is_method => method,
                    Some((_, target)) => target,
                    None => value.as_ref(),
                }
            })
            .take(if is_header { usize::MAX } else { 1 })
            .filter(move |value| match *value {
                "" => false,
                "-" => !dash_is_absent,
                // Caddy and Traefik log this in place of a credential. As a key it would merge all clients.
                "REDACTED" => !is_header,
                _ => true,
            })
            .chain(from_request_line)
    }

    /// The value of the field with exactly this name.
    pub(super) fn exact(&self, name: &str) -> Option<&str> {
        self.fields
            .iter()
            .find(|(field, _)| field == name)
            .map(|(_, value)| value.as_ref())
    }

    /// The `Authorization` header, or a placeholder if the log shows only that the request had one. nginx and Apache
    /// log the user of Basic authentication, even with a wrong password.
    pub(crate) fn credentials(&self) -> Option<&str> {
        self.value(AUTHORIZATION).or_else(|| {
            let logged = self
                .find(self.source_of(AUTHORIZATION))
                .and_then(|field| self.exact(field));
            let has_user = self.value("user").is_some_and(|user| user != "-");
            (has_user || logged == Some("REDACTED")).then_some("Basic REDACTED")
        })
    }

    /// Whether the record has a field for `attribute`, even an empty one.
    pub(crate) fn has(&self, attribute: &str) -> bool {
        self.find(self.source_of(attribute)).is_some() || self.value(attribute).is_some()
    }

    /// The time as logged, from the field `name` or else from the first of the usual fields.
    pub(super) fn time(&self, name: Option<&str>) -> Option<Cow<'_, str>> {
        let time = match name {
            Some(name) => self.value(name),
            None => TIME_NAMES.iter().find_map(|name| self.value(name)),
        }?;
        let is_time_of_day = time.find(':').is_some_and(|colon| colon <= 2);
        Some(match is_time_of_day.then(|| self.value("date")).flatten() {
            Some(date) => format!("{date} {time}").into(),
            None => time.into(),
        })
    }

    /// The attributes that this record may provide, the most commonly used first. Names may repeat.
    pub(crate) fn attribute_names(&self) -> Vec<String> {
        let standard = ALIASES.iter().map(|(name, _)| *name);
        let renamed = self.renames.iter().map(|(name, _)| name.as_str());
        let mut names: Vec<String> = standard.chain(renamed).map(str::to_owned).collect();
        names.extend(
            self.names()
                .filter_map(header_of)
                .map(|header| format!("header.{}", header.to_ascii_lowercase().replace('_', "-"))),
        );
        let in_target = self.value("path").and_then(|path| path.split_once('?'));
        for query in in_target
            .map(|(_, query)| query)
            .into_iter()
            .chain(self.value("query"))
        {
            let parameters = form_urlencoded::parse(query.trim_start_matches('?').as_bytes());
            names.extend(parameters.map(|(name, _)| format!("query.{name}")));
        }
        let cookies = self
            .values("header.cookie")
            .flat_map(|line| line.split(';'));
        let cookies = cookies.filter_map(|cookie| cookie.split_once('='));
        names.extend(cookies.map(|(name, _)| format!("cookie.{}", name.trim())));
        names.extend(self.names().map(str::to_owned));
        names.extend(self.names().map(str::to_ascii_lowercase));
        names
    }

    fn source_of<'s>(&'s self, attribute: &'s str) -> &'s str {
        let mut renames = self.renames.iter().rev();
        let rename = renames.find(|(name, _)| name.eq_ignore_ascii_case(attribute));
        rename.map_or(attribute, |(_, field)| field)
    }

    /// The field that holds `wanted`: by its exact name, another spelling or an alias.
    fn find(&self, wanted: &str) -> Option<&str> {
        let spelled = |wanted: &str| self.names().find(|name| same_name(name, wanted));
        // Traefik logs a visitor's `Client-IP` header as `request_Client-Ip`, which resembles Caddy's address field.
        let aliased = |alias| {
            spelled(alias).filter(|name| {
                !name.starts_with("request_")
                    || self
                        .exact("ClientHost")
                        .or_else(|| self.exact("ClientAddr"))
                        .is_none()
            })
        };
        self.names()
            .find(|name| *name == wanted)
            .or_else(|| spelled(wanted))
            .or_else(|| aliases(wanted).iter().copied().find_map(aliased))
            .or_else(|| {
                let header = wanted.strip_prefix("header.")?;
                // The header's own spelling wins, because a visitor can send any other beside it.
                let headers = self
                    .names()
                    .filter_map(|name| Some((name, header_of(name)?)));
                let similar = headers.filter(|(_, logged)| same_name(logged, header));
                Some(
                    similar
                        .min_by_key(|(_, logged)| !logged.eq_ignore_ascii_case(header))?
                        .0,
                )
            })
    }

    /// The method or target in a `request` field such as `GET /a HTTP/1.1`.
    fn request_part(&self, attribute: &str) -> Option<&str> {
        let parts = || {
            let field = self.find(self.source_of("request"))?;
            let (_, line) = self.fields.iter().find(|(name, _)| name == field)?;
            split_request(line)
        };
        match attribute {
            "method" => parts().map(|(method, _)| method),
            "path" => parts().map(|(_, target)| target),
            _ => None,
        }
    }
}
