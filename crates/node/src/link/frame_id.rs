//! The ids of the frames that a link sends to its peer.
//!
//! A reply echoes the id of the frame that it answers. The id's range tells the link what kind of frame that was:
//!
//! | Id | Frame |
//! | --- | --- |
//! | 0 | One that gets no reply |
//! | The request number, from 1 | A check, or the read of a counter |
//! | 2^62 + the send time | A ping |
//! | 2^63 - 3 | An announcement of this node's status |
//! | 2^63 - 2 | An announcement of the operator state (overrides and switches) |
//! | 2^63 + the sequence number | An adjustment of a counter, such as a refund |

use tollgate_limit::Nanos;

const PING_BIT: u64 = 1 << 62;
const ADJUSTMENT_BIT: u64 = 1 << 63;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameId(u64);

impl FrameId {
    pub(super) const NO_REPLY: Self = Self(0);
    pub(super) const STATUS: Self = Self(ADJUSTMENT_BIT - 3);
    pub(super) const OPERATOR_STATE: Self = Self(ADJUSTMENT_BIT - 2);

    pub(super) const fn request(number: u64) -> Self {
        Self(number)
    }

    /// The pong echoes the send time, which gives the round trip without a record of the ping.
    pub(super) const fn ping(sent_at: Nanos) -> Self {
        Self(PING_BIT | sent_at.as_nanos())
    }

    pub(super) const fn adjustment(sequence: u64) -> Self {
        Self(ADJUSTMENT_BIT | sequence)
    }

    pub(super) const fn from_wire(id: u64) -> Self {
        Self(id)
    }

    pub(super) const fn to_wire(self) -> u64 {
        self.0
    }

    pub(super) fn request_number(self) -> Option<u64> {
        (self.0 < PING_BIT).then_some(self.0)
    }

    /// Meaningful only for the id of a pong, because the ids of announcements also have the ping bit.
    pub(super) fn ping_sent_at(self) -> Option<Nanos> {
        (self.0 & PING_BIT != 0).then_some(Nanos::new(self.0 & !PING_BIT))
    }

    pub(super) fn adjustment_sequence(self) -> Option<u64> {
        (self.0 & ADJUSTMENT_BIT != 0).then_some(self.0 & !ADJUSTMENT_BIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_decodes_only_as_its_own_kind() {
        let decode = |id: FrameId| {
            (
                id.request_number(),
                id.ping_sent_at(),
                id.adjustment_sequence(),
            )
        };
        let sent_at = Nanos::new(7);
        assert_eq!(decode(FrameId::request(7)), (Some(7), None, None));
        assert_eq!(decode(FrameId::ping(sent_at)), (None, Some(sent_at), None));
        assert_eq!(decode(FrameId::adjustment(7)), (None, None, Some(7)));
    }

    #[test]
    fn an_announcement_is_neither_a_request_nor_an_adjustment() {
        for id in [FrameId::STATUS, FrameId::OPERATOR_STATE] {
            assert_eq!(id.request_number(), None);
            assert_eq!(id.adjustment_sequence(), None);
        }
    }
}
