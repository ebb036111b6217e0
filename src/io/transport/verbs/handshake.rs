//! The handshake messages of a verbs link, and their validation.

use seam_types::codec::{self, Wire};
use serde::{Deserialize, Serialize};

use super::sysfs::is_ipv4;
use crate::transport::fabric::FabricError;

/// The width of queue pair numbers and packet sequence numbers (PSNs), in bits.
const NUMBER_BITS: u32 = 24;
/// The largest PSN.
#[cfg(feature = "verbs")]
pub(super) const MAX_PACKET: u32 = (1 << NUMBER_BITS) - 1;
/// The largest path MTU in the verbs encoding: 4096 bytes.
const MAX_MTU: u8 = 5;
/// The first multicast LID.
const FIRST_MULTICAST_LID: u16 = 0xc000;

/// One end of a link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct End {
    /// The queue pair's number.
    pub(super) queue_pair: u32,
    /// The PSN of the first packet that it sends.
    pub(super) first_packet: u32,
    /// The port's MTU: 1 for 256 bytes, doubling with each step.
    pub(super) mtu: u8,
    /// Whether the link layer is Ethernet rather than InfiniBand.
    pub(super) ethernet: bool,
    /// The port's number within an InfiniBand subnet.
    pub(super) lid: u16,
    /// The port's address.
    pub(super) gid: [u8; 16],
}

/// Memory that the peer may write to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Memory {
    /// The address in its owner's address space.
    pub(super) address: u64,
    /// Its size.
    pub(super) bytes: u64,
    /// The remote key that a write must present.
    pub(super) key: u32,
}

/// The sender's handshake message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Greeting {
    pub(super) end: End,
}

/// The receiver's handshake message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Welcome {
    pub(super) end: End,
    pub(super) arena: Memory,
    /// The memory that probes write to.
    pub(super) scratch: Memory,
}

impl Wire for Greeting {
    const NAME: &'static str = "verbs greeting";
    const LIMIT: usize = 128;
}

impl Wire for Welcome {
    const NAME: &'static str = "verbs welcome";
    const LIMIT: usize = 256;
}

/// Decodes a greeting and checks that the peer's end is compatible with `own`.
pub(super) fn greeting(bytes: &[u8], own: &End) -> Result<Greeting, FabricError> {
    let greeting: Greeting = decoded(bytes)?;
    check_compatible(&greeting.end, own)?;
    Ok(greeting)
}

/// Decodes a welcome, and checks that the peer's end is compatible with `own` and has `scratch_bytes` for probes.
pub(super) fn welcome(bytes: &[u8], own: &End, scratch_bytes: u64) -> Result<Welcome, FabricError> {
    let welcome: Welcome = decoded(bytes)?;
    check_compatible(&welcome.end, own)?;
    let ends = [&welcome.arena, &welcome.scratch].map(|memory| memory.address.checked_add(memory.bytes));
    if ends.contains(&None) {
        return Err(FabricError::Protection("the peer's memory range overflows the address space".to_owned()));
    }
    if welcome.scratch.bytes < scratch_bytes {
        let found = welcome.scratch.bytes;
        return Err(FabricError::Skew(format!(
            "the peer has {found} bytes of probe memory, but {scratch_bytes} are required"
        )));
    }
    Ok(welcome)
}

fn decoded<T: Wire>(bytes: &[u8]) -> Result<T, FabricError> {
    codec::decode(bytes).map_err(|error| FabricError::Skew(format!("invalid verbs handshake: {error}")))
}

fn check_compatible(peer: &End, own: &End) -> Result<(), FabricError> {
    let skew = |detail: String| Err(FabricError::Skew(detail));
    // Queue pairs 0 and 1 are reserved for subnet management.
    if !(2..1 << NUMBER_BITS).contains(&peer.queue_pair) || peer.first_packet >= 1 << NUMBER_BITS {
        let End { queue_pair, first_packet, .. } = peer;
        return skew(format!("the peer's queue pair {queue_pair} or initial PSN {first_packet} is out of range"));
    }
    if !(1..=MAX_MTU).contains(&peer.mtu) {
        return skew(format!("the peer sent the invalid MTU code {}; valid codes are 1 to {MAX_MTU}", peer.mtu));
    }
    if peer.ethernet != own.ethernet {
        let name = |ethernet| if ethernet { "Ethernet" } else { "InfiniBand" };
        return skew(format!(
            "the peer's port uses {}, but the local port uses {}",
            name(peer.ethernet),
            name(own.ethernet)
        ));
    }
    if !peer.ethernet && !(1..FIRST_MULTICAST_LID).contains(&peer.lid) {
        return skew(format!("the peer's LID {} is not a unicast LID", peer.lid));
    }
    let is_multicast = peer.gid.first() == Some(&0xff);
    if peer.gid == [0; 16] || is_multicast {
        return skew("the peer's GID is not a unicast address".to_owned());
    }
    if peer.ethernet && is_ipv4(&peer.gid) != is_ipv4(&own.gid) {
        let name = |gid| if is_ipv4(gid) { "IPv4" } else { "IPv6" };
        return skew(format!(
            "the peer's GID is {}, but the local GID is {}; select matching GIDs with rails.verbs.gid_index",
            name(&peer.gid),
            name(&own.gid)
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn end() -> End {
        let gid = [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, 10, 77, 1, 2];
        End { queue_pair: 17, first_packet: 0xff_ffff, mtu: 5, ethernet: true, lid: 0, gid }
    }

    fn memory(address: u64, bytes: u64) -> Memory {
        Memory { address, bytes, key: 0x1234 }
    }

    fn as_welcome(end: End, arena: Memory) -> Vec<u8> {
        codec::encode(&Welcome { end, arena, scratch: memory(4_096, 1 << 20) }).unwrap()
    }

    #[test]
    fn valid_handshakes_are_accepted() {
        let bytes = codec::encode(&Greeting { end: end() }).unwrap();
        assert_eq!(greeting(&bytes, &end()).unwrap().end, end());
        let bytes = as_welcome(end(), memory(u64::MAX - 5, 5));
        assert_eq!(welcome(&bytes, &end(), 1 << 20).unwrap().arena.bytes, 5);
        let infiniband = End { ethernet: false, lid: 7, ..end() };
        let bytes = codec::encode(&Greeting { end: infiniband.clone() }).unwrap();
        assert!(greeting(&bytes, &infiniband).is_ok());
    }

    #[test]
    fn invalid_handshakes_are_refused_with_the_cause() {
        let cases = [
            (End { queue_pair: 0, ..end() }, "queue pair 0"),
            (End { queue_pair: 1 << 24, ..end() }, "queue pair 16777216"),
            (End { first_packet: 1 << 24, ..end() }, "initial PSN 16777216"),
            (End { mtu: 0, ..end() }, "invalid MTU code 0"),
            (End { mtu: 6, ..end() }, "invalid MTU code 6; valid codes are 1 to 5"),
            (End { ethernet: false, lid: 3, ..end() }, "uses InfiniBand, but the local port uses Ethernet"),
            (End { gid: [0; 16], ..end() }, "GID is not a unicast address"),
            (End { gid: [0xff; 16], ..end() }, "GID is not a unicast address"),
            (End { gid: [0x20; 16], ..end() }, "is IPv6, but the local GID is IPv4; select matching"),
        ];
        for (peer, detail) in cases {
            let bytes = codec::encode(&Greeting { end: peer }).unwrap();
            let error = greeting(&bytes, &end()).unwrap_err();
            assert!(matches!(&error, FabricError::Skew(found) if found.contains(detail)), "{error}");
        }
        let infiniband = End { ethernet: false, lid: 7, ..end() };
        for lid in [0, 0xc000] {
            let bytes = codec::encode(&Greeting { end: End { lid, ..infiniband.clone() } }).unwrap();
            assert!(greeting(&bytes, &infiniband).unwrap_err().to_string().contains("LID"));
        }
        let error = welcome(&as_welcome(end(), memory(u64::MAX - 5, 6)), &end(), 1 << 20).unwrap_err();
        assert!(matches!(error, FabricError::Protection(_)), "{error}");
        let error = welcome(&as_welcome(end(), memory(0, 1)), &end(), (1 << 20) + 1).unwrap_err();
        assert!(error.to_string().contains("has 1048576 bytes of probe memory"), "{error}");
    }

    #[test]
    fn the_longest_messages_fit() {
        let largest = End {
            queue_pair: u32::MAX,
            first_packet: u32::MAX,
            mtu: u8::MAX,
            ethernet: true,
            lid: u16::MAX,
            gid: [0xff; 16],
        };
        codec::encode(&Greeting { end: largest.clone() }).unwrap();
        let memory = Memory { address: u64::MAX, bytes: u64::MAX, key: u32::MAX };
        codec::encode(&Welcome { end: largest, arena: memory, scratch: memory }).unwrap();
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_are_refused(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            let _ = (greeting(&bytes, &end()), welcome(&bytes, &end(), 1));
        }
    }
}
