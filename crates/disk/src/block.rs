//! The envelope of a block. It lets intact blocks be found in a file that redb cannot open.

use std::{collections::BTreeMap, fs::File, io, os::unix::fs::FileExt as _};

const MAGIC: &[u8] = b"TGBLOCK1";
/// Magic, length of the payload, CRC-32 of the rest, sequence number.
const HEADER_BYTES: usize = 8 + 4 + 4 + 8;
/// Bounds what a corrupted length can allocate.
const MAX_PAYLOAD_BYTES: usize = 64 << 20;
const SCAN_BYTES: usize = 64 << 10;

pub(crate) fn seal(number: u64, payload: &[u8]) -> Vec<u8> {
    let number = number.to_le_bytes();
    let mut checksum = crc32fast::Hasher::new();
    checksum.update(&number);
    checksum.update(payload);
    let length = u32::try_from(payload.len())
        .unwrap_or(u32::MAX)
        .to_le_bytes();
    [
        MAGIC,
        &length,
        &checksum.finalize().to_le_bytes(),
        &number,
        payload,
    ]
    .concat()
}

/// The sequence number and the payload, if the block is intact.
pub(crate) fn unseal(sealed: &[u8]) -> Option<(u64, &[u8])> {
    let (_length, rest) = sealed.strip_prefix(MAGIC)?.split_first_chunk::<4>()?;
    let (checksum, rest) = rest.split_first_chunk()?;
    let (number, payload) = rest.split_first_chunk()?;
    (crc32fast::hash(rest) == u32::from_le_bytes(*checksum))
        .then_some((u64::from_le_bytes(*number), payload))
}

/// Visits the intact blocks of a damaged file in order, and returns how many were understood.
pub(crate) fn salvage(file: &File, visit: &mut dyn FnMut(&[u8]) -> bool) -> io::Result<usize> {
    let mut offsets = BTreeMap::new();
    let mut window = vec![0; SCAN_BYTES + MAGIC.len() - 1];
    for start in (0..file.metadata()?.len()).step_by(SCAN_BYTES) {
        // A bad sector must not hide the rest of the file.
        let filled = file.read_at(&mut window, start).unwrap_or(0);
        for found in memchr::memmem::find_iter(&window[..filled], MAGIC) {
            let offset = start + found as u64;
            if let Some((number, _)) = read_at(file, offset).as_deref().and_then(unseal) {
                offsets.insert(number, offset);
            }
        }
    }
    let blocks = offsets
        .into_values()
        .filter_map(|offset| read_at(file, offset));
    Ok(blocks
        .filter(|sealed| unseal(sealed).is_some_and(|(_, payload)| visit(payload)))
        .count())
}

fn read_at(file: &File, offset: u64) -> Option<Vec<u8>> {
    let mut length = [0; 4];
    file.read_exact_at(&mut length, offset + MAGIC.len() as u64)
        .ok()?;
    let length = usize::try_from(u32::from_le_bytes(length)).ok();
    let mut sealed = vec![0; HEADER_BYTES + length.filter(|it| *it <= MAX_PAYLOAD_BYTES)?];
    file.read_exact_at(&mut sealed, offset).ok()?;
    Some(sealed)
}
