//! The networks from which an initiator may connect. An IPv4 address counts as equal to its IPv4-mapped IPv6 form,
//! which a socket that listens on `[::]` reports.

use std::net::IpAddr;

use cairn_proto::codec::DecodeError;
use ipnet::IpNet;

use super::Initiator;
use crate::state::codec::{Codec, Decoder, Encoder};
use crate::state::samples::{Sample, SchemaFacts};

/// Length of the IPv6 prefix under which IPv4 addresses are mapped.
const MAPPED_PREFIX_BITS: u8 = 96;

/// Parses a network in CIDR notation, or a single IP address, into its canonical form.
pub fn parse_network(text: &str) -> Option<IpNet> {
    let network = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse()).ok()?;
    let address = network.addr().to_canonical();
    let bits = match address == network.addr() {
        true => network.prefix_len(),
        false => network.prefix_len().checked_sub(MAPPED_PREFIX_BITS)?,
    };
    Some(IpNet::new(address, bits).ok()?.trunc())
}

impl Initiator {
    /// Returns whether the initiator may connect from `address`.
    pub(crate) fn accepts(&self, address: IpAddr) -> bool {
        self.networks.is_empty() || self.networks.iter().any(|it| it.contains(&address.to_canonical()))
    }
}

impl Codec for IpNet {
    fn encode(&self, out: &mut Encoder) {
        match self.addr() {
            IpAddr::V4(address) => (false, address.octets()).encode(out),
            IpAddr::V6(address) => (true, address.octets()).encode(out),
        }
        self.prefix_len().encode(out);
    }

    fn decode(reader: &mut Decoder<'_>) -> Result<Self, DecodeError> {
        let address = match reader.bool("address family")? {
            false => IpAddr::from(<[u8; 4]>::decode(reader)?),
            true => IpAddr::from(<[u8; 16]>::decode(reader)?),
        };
        IpNet::new(address, reader.u8()?).map_err(|_| DecodeError::Invalid("prefix length"))
    }
}

impl Sample for IpNet {
    fn sample(seed: u8, _: &mut SchemaFacts) -> Self {
        IpAddr::from([seed; 4]).into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn network_has_canonical_form_and_round_trips() {
        for (text, canonical) in [
            ("10.0.0.7", "10.0.0.7/32"),
            ("10.0.0.7/24", "10.0.0.0/24"),
            ("::ffff:10.0.0.7/120", "10.0.0.0/24"),
            ("fd00::1/64", "fd00::/64"),
        ] {
            let network = parse_network(text).unwrap();
            assert_eq!(network.to_string(), canonical);
            assert_eq!(IpNet::decode_with_level(&network.encode_with_level()), Ok(network));
        }
        for text in ["", "host", "10.0.0.0/33", "::ffff:10.0.0.7/24"] {
            assert_eq!(parse_network(text), None, "{text}");
        }
    }
}
