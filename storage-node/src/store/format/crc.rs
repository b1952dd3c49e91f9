//! Computes and verifies the CRC that a metadata block stores within itself.

/// CRC-32 (IEEE 802.3) of `bytes` with the four bytes at `field` taken as zero.
pub(crate) fn with_field_zero(bytes: &[u8], field: usize) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&bytes[..field]);
    hasher.update(&[0; 4]);
    hasher.update(&bytes[field + 4..]);
    hasher.finalize()
}

/// Computes the CRC of `bytes`, stores it at byte offset `field`, and returns it.
pub(crate) fn put(bytes: &mut [u8], field: usize) -> u32 {
    bytes[field..field + 4].fill(0);
    let crc = crc32fast::hash(bytes);
    bytes[field..field + 4].copy_from_slice(&crc.to_le_bytes());
    crc
}

/// Whether the CRC stored at byte offset `field` matches `bytes`.
pub(crate) fn matches(bytes: &[u8], field: usize) -> bool {
    bytes[field..field + 4] == with_field_zero(bytes, field).to_le_bytes()
}
