//! The layout of a *train*, which is a burst of UDP probe packets. A train has two packets on each of 16 flows, and a
//! quarter of its packets are full-size frames.

use std::net::SocketAddr;

/// The number of flows, each with its own source port. If one of four ECMP members is bad, 16 flows hit it with a
/// probability of 99 %.
pub const FLOWS: u8 = seam_types::diagnosis::Cause::FLOWS;
/// Packet N takes flow N modulo [`FLOWS`].
pub const PACKETS: u8 = 2 * FLOWS;
/// Only the first packets are timed, because the later ones queue behind their own train.
pub const TIMED_PACKETS: u8 = 4;

/// A train to send.
#[derive(Clone, Copy, Debug)]
pub struct Train {
    pub link: u64,
    pub number: u32,
    pub to: SocketAddr,
    pub token: u64,
    /// The size of its large IP packets.
    pub frame_bytes: u16,
}

/// The acknowledgement of one packet.
#[derive(Clone, Copy, Debug)]
pub struct Ack {
    pub link: u64,
    pub train: u32,
    pub packet: u8,
    pub round_trip_us: Option<u32>,
}

/// Returns a bit mask of the large packets in train number `train`. Successive trains alternate between sending their
/// large packets on the even flows and on the odd flows.
pub(super) fn large_packets(train: u32) -> u32 {
    0x5555_0000 << (train % 2)
}

pub fn is_large(train: u32, packet: u8) -> bool {
    large_packets(train) & 1 << packet != 0
}
