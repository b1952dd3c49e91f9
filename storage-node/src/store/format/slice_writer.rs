//! A writer that encodes into an existing buffer, front to back.

use cairn_proto::codec::Put;

/// Writer over the unwritten rest of a fixed buffer. Panics on overflow.
pub(crate) struct SliceWriter<'a>(pub(crate) &'a mut [u8]);

impl Put for SliceWriter<'_> {
    #[inline]
    fn put_u8(&mut self, value: u8) {
        self.put_bytes(&[value]);
    }

    #[inline]
    fn put_bytes(&mut self, value: &[u8]) {
        let (here, rest) = std::mem::take(&mut self.0).split_at_mut(value.len());
        here.copy_from_slice(value);
        self.0 = rest;
    }
}
