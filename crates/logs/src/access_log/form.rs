//! Log formats and their detection.

use super::{
    csv::Header,
    fields::Fault,
    line_parser::{Expected, LineParser},
};

/// A family of log formats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum Form {
    /// A text access log of a web server, proxy or load balancer
    AccessLog,
    /// One JSON object per line
    Json,
    /// CSV or TSV with a header row
    Csv,
}

impl Form {
    /// Its name on the command line and in reports.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AccessLog => "access-log",
            Self::Json => "json",
            Self::Csv => "csv",
        }
    }

    /// Detects the format of the log that starts with `head`. A CSV header may contain one of `named`.
    pub(super) fn detect(head: &str, named: &[&str]) -> Option<Self> {
        let mut parser = LineParser::new(head, Expected::Any);
        let (mut has_json, mut has_unknown_prefix) = (false, false);
        for line in head.lines() {
            parser.load(line);
            match parser.text() {
                Ok(Some(_)) => return Some(Self::AccessLog),
                Ok(None) => {}
                Err(fault) => has_unknown_prefix |= fault == Fault::UnknownClient,
            }
            has_json = has_json
                || line.trim_start().starts_with('{')
                || matches!(parser.json(), Ok(Some(_)));
        }
        // A CSV cell can hold JSON, and a JSON array can hold the word "time".
        let is_csv = Header::find(head, named).is_some_and(|header| {
            !has_json || header.line == 1 && !header.names.iter().any(|name| name.contains('{'))
        });
        if is_csv {
            Some(Self::Csv)
        } else if has_json {
            Some(Self::Json)
        } else {
            (has_unknown_prefix || head.contains("#Fields:")).then_some(Self::AccessLog)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Form;

    #[test]
    fn the_format_is_detected_from_the_first_lines() {
        let entry = r#"10.0.0.1 - - [17/May/2015:10:05:03 +0000] "GET / HTTP/1.1" 200 0"#;
        for (head, named, form) in [
            (entry, "", Some(Form::AccessLog)),
            (&*format!("\nbroken\n{entry}\n"), "", Some(Form::AccessLog)),
            ("{\"time\": 1}\n", "", Some(Form::Json)),
            ("broken\n {\"time\": 1", "", Some(Form::Json)),
            ("a,TIMESTAMP\n1,2\n", "", Some(Form::Csv)),
            ("\"Time\",\"a\"\r\n1,2\n", "", Some(Form::Csv)),
            ("time\n1\n", "", Some(Form::Csv)),
            ("when,a\n1,2\n", "when", Some(Form::Csv)),
            ("when,a\n1,2\n", "", None),
            ("when,a\n1,2\n", "whe", None),
            ("", "", None),
            ("\n \n", "when", None),
            ("hello\n", "", None),
        ] {
            let named = (!named.is_empty()).then_some(named);
            assert_eq!(Form::detect(head, named.as_slice()), form, "{head:?}");
        }
    }
}
