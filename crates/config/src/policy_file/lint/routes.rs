//! Warns of route templates that cannot match, and of route parameters that no template provides.

use tollgate_limit::route_parameters;

use super::{Warning, conditions, named_attributes};
use crate::policy_file::limit::RawLimit;

const PLAIN_TEXT: &str = "has a router's pattern syntax, which is compared as plain text; write parameters as {name}, \
                          and list a template for each optional part or alternative";

/// An attribute in `from_caller` is passed by the caller, so it needs no template.
pub(super) fn warnings(limit: &RawLimit, from_caller: &[String]) -> Vec<Warning> {
    let mut warnings = Vec::new();
    let routes =
        conditions(limit).filter(|(_, name, _)| *name == "route" && !from_caller.contains(name));
    for (field, _, values) in routes {
        // Other values are names of routes.
        for value in values.get_ref().texts.iter().filter(|it| it.contains('/')) {
            warnings.extend(template_problem(value).map(|text| (values.span(), field, text)));
        }
    }
    let templates = limit
        .matches
        .0
        .iter()
        .map(|table| table.0.get("route").map(|it| &it.get_ref().texts));
    for (field, span, name) in named_attributes(limit) {
        if matches!(field, "key" | "fair_by")
            && !from_caller.contains(name)
            && templates
                .clone()
                .flatten()
                .any(|all| is_bare_parameter(name, all))
        {
            let text = format!(
                "{name:?} is not the route's parameter; write \"route.{name}\". If your service passes it to \
                 /v1/check, write from_caller = [{name:?}] in [attributes]"
            );
            warnings.push((span, field, text));
            continue;
        }
        let Some(parameter) = name
            .strip_prefix("route.")
            .filter(|_| !from_caller.contains(name))
        else {
            continue;
        };
        let has_it = |it: &String| route_parameters(it).is_ok_and(|all| all.contains(&parameter));
        let has_alternative = field == "key"
            && limit
                .key_parts()
                .any(|part| part.len() > 1 && part.contains(name));
        let is_supplied = match has_alternative {
            true => templates.clone().flatten().flatten().any(has_it),
            false => templates
                .clone()
                .all(|table| table.is_some_and(|all| all.iter().all(has_it))),
        };
        if !matches!(field, "key" | "fair_by") {
            warnings.push((
                span,
                field,
                format!("{name:?} is taken from the path only in key"),
            ));
        } else if !is_supplied {
            let text = format!(
                "{name:?} needs {{{parameter}}} in every template of match = {{ route = ... }}"
            );
            warnings.push((span, field, text));
        }
    }
    warnings
}

/// Why a value of `route` does not match the paths that its author meant.
pub(super) fn template_problem(value: &str) -> Option<String> {
    let problem = match (
        as_template(value).filter(|it| it != value),
        route_parameters(value),
    ) {
        (Some(right), _) if has_router_syntax(&right) => PLAIN_TEXT.to_owned(),
        (Some(right), _) => format!("is not a route template; write {right:?}"),
        (None, Err(problem)) => format!("{problem}, so it matches no path"),
        (None, Ok(_)) if value.contains('?') => {
            "has a query, which is no part of the path; match \"query.NAME\"".to_owned()
        }
        (None, Ok(_)) if has_router_syntax(value) => PLAIN_TEXT.to_owned(),
        (None, Ok(_)) => return None,
    };
    Some(format!("{value:?} {problem}"))
}

/// Whether a template has optional parts, alternatives or foreign parameters. `/Products({id})`, `/$batch` and
/// `/jobs:cancel` are real paths.
fn has_router_syntax(template: &str) -> bool {
    const MARKERS: [&str; 13] = [
        "(/", "/(", "(.", "(:", ".:", "-:", "_:", "@:", "[", "<", "|", "\\", "#",
    ];
    const ODATA: [&str; 5] = ["batch", "count", "metadata", "ref", "value"];
    let mut variables = template
        .split('/')
        .filter_map(|segment| segment.strip_prefix('$'));
    template.ends_with('$')
        || MARKERS.iter().any(|marker| template.contains(marker))
        || variables.any(|name| !ODATA.contains(&name))
}

/// Whether `name` is a parameter of a template, and not also an attribute of every request.
fn is_bare_parameter(name: &str, templates: &[String]) -> bool {
    let has_it = |it: &String| route_parameters(it).is_ok_and(|all| all.contains(&name));
    !["ip", "host", "method", "path", "route"].contains(&name) && templates.iter().any(has_it)
}

/// Rewrites a path with parameters in the spelling of any common framework; `None` if it has none.
pub(super) fn as_template(path: &str) -> Option<String> {
    let path = path.replace("[^/]", "[.]");
    let mut parameters = 0;
    let mut segments = path.strip_prefix('/')?.split('/').peekable();
    let mut template = String::new();
    while let Some(segment) = segments.next() {
        template.push('/');
        if segments.peek().is_none() && is_rest_of_path(segment) {
            parameters += 1;
            template.push('*');
            continue;
        }
        let Some(name) = parameter_name(segment) else {
            template.push_str(segment);
            continue;
        };
        parameters += 1;
        let is_integer = segment.starts_with("<int:") || segment.ends_with(":int}");
        template.push_str(&match name {
            "" if parameters == 1 => "{id}".to_owned(),
            "" => format!("{{id{parameters}}}"),
            _ if is_rest_of_path(segment) => "*".to_owned(),
            name if is_integer => format!("{{{name}:int}}"),
            name => format!("{{{name}}}"),
        });
    }
    (parameters > 0).then_some(template)
}

/// Whether some framework reads this segment as a parameter that spans slashes.
fn is_rest_of_path(segment: &str) -> bool {
    const MARKERS: [&str; 8] = [":path}", "<path:", "{*", "...", ".*", ".+", "+}", "*}"];
    let is_name =
        |it: &str| !it.is_empty() && it.chars().all(|it| it.is_ascii_alphabetic() || it == '_');
    let is_repeated = |marker: &&str| match *marker {
        // `{proxy+}` repeats the segment, whereas `{id:[0-9]+}` repeats a digit.
        "+}" | "*}" => !segment.contains(':') && segment.ends_with(marker),
        _ => segment.contains(marker),
    };
    segment.strip_prefix('*').is_some_and(is_name)
        || (segment.starts_with(':') && segment.ends_with(['*', '+']))
        || (parameter_name(segment).is_some() && MARKERS.iter().any(is_repeated))
}

/// The name of the parameter that is this whole segment. A regular expression may have an empty one.
fn parameter_name(segment: &str) -> Option<&str> {
    let is_legal = |it: char| it.is_ascii_alphanumeric() || matches!(it, '_' | '-');
    let mut words = segment
        .split(|it| !is_legal(it))
        .filter(|it| !it.is_empty());
    match segment.as_bytes() {
        [b'(', b'?', b'P', b'<', ..] => words.nth(1),
        [b'<', .., b'>'] => words.next_back(),
        [b'{', .., b'}'] | [b'$', b'{', .., b'}'] | [b'[', .., b']'] | [b':', ..] => words.next(),
        [b'(', .., b')'] if segment.contains(['*', '+', '\\', '[']) => Some(""),
        _ => None,
    }
}
