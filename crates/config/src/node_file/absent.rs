//! Rejects the settings for parts that a lean build leaves out.

use toml::de::DeTable;

use crate::{error::ConfigError, source::Source};

/// A table or setting of `node.toml` that needs a Cargo feature which is off.
#[derive(Clone, Copy, Debug)]
pub struct AbsentSetting {
    /// Such as `grpc` or `quic.http3`.
    pub name: &'static str,
    pub feature: &'static str,
}

pub(super) fn reject(source: &Source, absent: &[AbsentSetting]) -> Result<(), ConfigError> {
    // The caller reports a syntax error.
    let Ok(file) = DeTable::parse(source.text()) else {
        return Ok(());
    };
    let find = |name: &str| match name.split_once('.') {
        Some((table, key)) => file.get_ref().get(table)?.get_ref().get(key),
        None => file.get_ref().get(name),
    };
    for AbsentSetting { name, feature } in absent {
        if let Some(value) = find(name).filter(|value| value.get_ref().as_bool() != Some(false)) {
            let wrong = format!("needs the Cargo feature `{feature}` of tollgate-embedded");
            let right = "turn the feature on, or remove the setting";
            return Err(source.mistake(&value.span(), name, wrong, right));
        }
    }
    Ok(())
}
