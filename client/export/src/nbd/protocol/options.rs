//! Parsers for the data of NBD handshake options.

use bytes::Buf;

use super::limits::STRING_BYTES_MAX;

/// A parse error in an option's data. Contains the message for `NBD_REP_ERR_INVALID`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ParseError(pub(super) &'static str);

const TRUNCATED: ParseError = ParseError("the NBD option's data is truncated");

/// Parsed data of `NBD_OPT_INFO` or `NBD_OPT_GO`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct InfoRequest<'a> {
    pub(super) name: &'a str,
    requests: &'a [u8],
}

impl<'a> InfoRequest<'a> {
    pub(super) fn parse(mut data: &'a [u8]) -> Result<InfoRequest<'a>, ParseError> {
        let name = string(&mut data)?;
        let count = data.try_get_u16().map_err(|_| TRUNCATED)?;
        if data.len() != usize::from(count) * 2 {
            return Err(ParseError(
                "the number of information requests does not match the NBD option's length",
            ));
        }
        Ok(InfoRequest { name, requests: data })
    }

    pub(super) fn requests_info(&self, info: u16) -> bool {
        self.requests
            .as_chunks::<2>()
            .0
            .iter()
            .any(|request| *request == info.to_be_bytes())
    }
}

/// Parsed data of `NBD_OPT_LIST_META_CONTEXT` or `NBD_OPT_SET_META_CONTEXT`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct MetaContextRequest<'a> {
    pub(super) name: &'a str,
    pub(super) queries: Vec<&'a str>,
}

impl<'a> MetaContextRequest<'a> {
    pub(super) fn parse(mut data: &'a [u8]) -> Result<MetaContextRequest<'a>, ParseError> {
        let name = string(&mut data)?;
        let count = data.try_get_u32().map_err(|_| TRUNCATED)?;
        let mut queries = Vec::new();
        for _ in 0..count {
            // Each query consumes at least its four length bytes, so the received data bounds the size of the list.
            queries.push(string(&mut data)?);
        }
        if !data.is_empty() {
            return Err(ParseError("the NBD option has trailing bytes after its last query"));
        }
        Ok(MetaContextRequest { name, queries })
    }
}

/// Parses all of `data` as one protocol string: UTF-8 without zero bytes.
pub(super) fn parse_entire_string(data: &[u8]) -> Result<&str, ParseError> {
    if data.len() > STRING_BYTES_MAX {
        return Err(ParseError("a string in the NBD option is longer than 4096 bytes"));
    }
    match std::str::from_utf8(data) {
        Ok(text) if !text.contains('\0') => Ok(text),
        _ => Err(ParseError(
            "a string in the NBD option is not valid UTF-8, or contains a NUL byte",
        )),
    }
}

fn string<'a>(data: &mut &'a [u8]) -> Result<&'a str, ParseError> {
    let length = data.try_get_u32().map_err(|_| TRUNCATED)?;
    let (text, rest) = data.split_at_checked(length as usize).ok_or(TRUNCATED)?;
    *data = rest;
    parse_entire_string(text)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn info_request_round_trips() {
        let data = b"\0\0\0\x03abc\0\x02\0\x01\0\x03";
        let request = InfoRequest::parse(data).unwrap();
        assert_eq!(request.name, "abc");
        assert!(request.requests_info(1) && request.requests_info(3) && !request.requests_info(0));
        assert!(InfoRequest::parse(&data[..data.len() - 1]).is_err());
        assert!(InfoRequest::parse(b"\xff\xff\xff\xffabc").is_err());
        assert!(InfoRequest::parse(b"\0\0\0\x01\xff\0\0").is_err());
    }

    #[test]
    fn context_queries_round_trip() {
        let data = b"\0\0\0\x01v\0\0\0\x02\0\0\0\x05base:\0\0\0\0";
        let request = MetaContextRequest::parse(data).unwrap();
        assert_eq!((request.name, request.queries), ("v", vec!["base:", ""]));
        assert_eq!(
            MetaContextRequest::parse(b"\0\0\0\x01v\xff\xff\xff\xff"),
            Err(TRUNCATED)
        );
        assert!(MetaContextRequest::parse(b"\0\0\0\x01v\0\0\0\0x").is_err());
    }

    proptest! {
        #[test]
        fn garbage_options_are_rejected_or_parsed_without_panic(data in prop::collection::vec(any::<u8>(), 0..64)) {
            let _ = InfoRequest::parse(&data);
            if let Ok(request) = MetaContextRequest::parse(&data) {
                prop_assert!(request.queries.len() * 4 <= data.len());
            }
        }
    }
}
