//! Finds the overrides of a credential by its mask, in either length, without reading all overrides.

use std::{collections::BTreeMap, sync::Arc};

use super::{Override, OverrideId};
use crate::request::credential_masks::Mask;

/// The overrides that store a mask, by the part of its hash that both lengths have.
#[derive(Debug)]
pub(super) struct MaskIndex(BTreeMap<(u64, OverrideId), Arc<Override>>);

impl MaskIndex {
    pub(super) const fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(super) fn insert(&mut self, entry: &Arc<Override>) {
        for hash in masks_of(entry).filter_map(short_hash) {
            self.0.insert((hash, entry.id), Arc::clone(entry));
        }
    }

    pub(super) fn remove(&mut self, entry: &Override) {
        for hash in masks_of(entry).filter_map(short_hash) {
            self.0.remove(&(hash, entry.id));
        }
    }

    /// The full form of a short mask, if an override stores it.
    pub(super) fn full_mask(&self, mask: &str) -> Option<&str> {
        let hash = short_hash(mask)?;
        let ids = (hash, OverrideId::new(0))..=(hash, OverrideId::new(u64::MAX));
        let mut masks = self.0.range(ids).flat_map(|(_, entry)| masks_of(entry));
        masks.find(|it| it.len() > mask.len() && it.starts_with(mask))
    }
}

fn masks_of(entry: &Override) -> impl Iterator<Item = &str> {
    let masked = entry.attributes.iter().filter(|it| it.is_masked);
    masked.map(|it| it.value.as_str())
}

fn short_hash(mask: &str) -> Option<u64> {
    Mask::parse(mask).map(Mask::short_hash)
}
