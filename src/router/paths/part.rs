//! The path of a KV transfer, and the parts of a path that can fail independently.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::engines::{EndpointId, EngineId};

/// The prefill and the decode engine.
pub(crate) type Pair = (EngineId, EngineId);

pub(crate) fn pairs_from(prefill: EngineId) -> RangeInclusive<Pair> {
    (prefill, EngineId(0))..=(prefill, EngineId(u32::MAX))
}

pub(crate) fn is_end_of((prefill, decode): Pair, engine: EngineId) -> bool {
    prefill == engine || decode == engine
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Side {
    Prefill,
    Decode,
}

/// One end of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct End {
    pub engine: EngineId,
    /// The rank's index in its engine; `None` stands for any rank of a multi-rank engine.
    pub rank: Option<u16>,
    pub(crate) has_siblings: bool,
    /// The hash of the engine's rack.
    pub rack: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Path {
    /// The hash of the base model.
    pub model: u64,
    pub from: End,
    pub to: End,
}

/// A component of a path that can fail independently. Models and racks are identified by the hashes of their names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Part {
    /// The NIC of a rank, which may be its engine's only one.
    Nic(Side, EndpointId),
    /// Everything that the ranks of a multi-rank engine share.
    Engine(Side, EngineId),
    /// A rack's uplink, which all transfers into and out of the rack cross.
    Uplink {
        rack: u64,
    },
    /// The link between two racks. The rack with the lower hash comes first.
    Racks(u64, u64),
    Pair(Pair),
    /// An unidentified part of the network that many of a model's pairs cross.
    Fabric {
        model: u64,
    },
}

impl Side {
    pub fn other(self) -> Self {
        if self == Self::Prefill { Self::Decode } else { Self::Prefill }
    }
}

impl End {
    /// The endpoint of this end's rank, or of the engine's first rank if the end names no rank.
    pub fn endpoint(self) -> EndpointId {
        EndpointId { engine: self.engine, rank: self.rank.unwrap_or(0) }
    }

    pub fn parts(self, side: Side) -> [Option<Part>; 2] {
        let nic = self.rank.map(|rank| Part::Nic(side, EndpointId { engine: self.engine, rank }));
        [nic, if self.has_siblings { Some(Part::Engine(side, self.engine)) } else { None }]
    }
}

impl Path {
    pub fn pair(self) -> Pair {
        (self.from.engine, self.to.engine)
    }

    pub fn end(self, side: Side) -> End {
        if side == Side::Prefill { self.from } else { self.to }
    }

    pub(crate) fn with_end(self, side: Side, end: End) -> Self {
        if side == Side::Prefill { Self { from: end, ..self } } else { Self { to: end, ..self } }
    }

    /// The two racks, if they are known and differ.
    pub(crate) fn racks(self) -> Option<(u64, u64)> {
        let (from, to) = self.from.rack.zip(self.to.rack)?;
        if from == to { None } else { Some((from.min(to), from.max(to))) }
    }

    pub fn parts(self) -> impl Iterator<Item = Part> {
        let [sending_nic, sender] = self.from.parts(Side::Prefill);
        let [receiving_nic, receiver] = self.to.parts(Side::Decode);
        let racks = self.racks();
        let all = [
            sending_nic,
            sender,
            receiving_nic,
            receiver,
            racks.map(|(rack, _)| Part::Uplink { rack }),
            racks.map(|(_, rack)| Part::Uplink { rack }),
            racks.map(|(lower, higher)| Part::Racks(lower, higher)),
            Some(Part::Pair(self.pair())),
            Some(Part::Fabric { model: self.model }),
        ];
        all.into_iter().flatten()
    }

    pub fn crosses(self, part: Part) -> bool {
        self.parts().any(|own| own == part)
    }

    pub(crate) fn shares_nic_with(self, other: Self) -> bool {
        self.from == other.from || self.to == other.to
    }
}

impl Part {
    /// The side of the path that this part belongs to; `None` if the part lies between the engines.
    pub fn side(self) -> Option<Side> {
        if let Self::Nic(side, _) | Self::Engine(side, _) = self { Some(side) } else { None }
    }

    /// The pair by which a path crosses the fabric, or the rank by which it crosses an engine.
    pub(crate) fn section_on(self, path: Path) -> Option<Self> {
        match self {
            Self::Fabric { .. } => Some(Self::Pair(path.pair())),
            Self::Engine(side, _) => path.end(side).rank.map(|_| Self::Nic(side, path.end(side).endpoint())),
            Self::Nic(..) | Self::Uplink { .. } | Self::Racks(..) | Self::Pair(_) => None,
        }
    }

    pub(crate) fn is_fabric(self) -> bool {
        matches!(self, Self::Fabric { .. })
    }
}
