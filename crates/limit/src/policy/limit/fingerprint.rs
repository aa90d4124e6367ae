//! Hashes a limit's settings, so that nodes can tell whether their policies differ.
//!
//! The hash covers `Debug` output, so it changes if a field is added or renamed. Members of every
//! release must agree on it. A file of networks therefore hashes as if the policy listed each
//! network, and that text is streamed, because it can take gigabytes.

use std::fmt;

use crate::{
    key::{HashKey, KeyHasher},
    policy::{
        NetworkList,
        spec::{LimitOptions, LimitSpec, TableId},
    },
};

pub(super) fn fingerprint_of(spec: &LimitSpec, options: &LimitOptions) -> u64 {
    let mut hasher = KeyHasher::new(&HashKey::new(*b"a limit's fields"));
    let mut add = |text: &str, is_spec: bool| {
        hasher.displayed_part(&fmt::from_fn(|f| {
            write_with_networks(f, text, options, is_spec)
        }));
    };
    add(&format!("{spec:?}"), true);
    // A file without options has the same fingerprint on a 0.1.0 node.
    if *options != LimitOptions::default() {
        let text = format!("{options:?}");
        // Stated defaults make options unequal, but do not show.
        if text != format!("{:?}", LimitOptions::default()) {
            add(&text, false);
        }
    }
    hasher.finish().high()
}

/// Writes the `Debug` text of the spec or the options, with the networks of each file in place of
/// its condition's empty list.
fn write_with_networks(
    f: &mut fmt::Formatter<'_>,
    mut text: &str,
    options: &LimitOptions,
    is_spec: bool,
) -> fmt::Result {
    for ((table, attribute), lists) in &options.network_lists {
        // No value can imitate this text, because `Debug` escapes quotes.
        if (*table == TableId::Match) == is_spec
            && let Some((before, after)) = text.split_once(&format!("({attribute:?}, [])"))
        {
            write!(f, "{before}({attribute:?}, [")?;
            for (index, network) in NetworkList::union(lists).iter().enumerate() {
                let separator = if index == 0 { "" } else { ", " };
                write!(f, "{separator}\"{network}\"")?;
            }
            f.write_str("])")?;
            text = after;
        }
    }
    f.write_str(text)
}
