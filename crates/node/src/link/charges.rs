//! The charges of one check that was asked in several ways, of which each stands or goes back once.
//!
//! An owner that hears of a check twice under one name counts it once, and tells of that charge each time: to who
//! asked it, and to a peer that had passed the check on. Knows nothing of links. Bounded by the ways of one check.

use parking_lot::Mutex;
use smallvec::SmallVec;
use tollgate_limit::Ask;
use tollgate_wire::identity::BootId;

/// Identifies a check wherever it is relayed: the link that first sent it, and its number there.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestId {
    pub(crate) link: u64,
    pub(crate) number: u64,
}

/// A check that was answered, and who is known to have charged for it.
#[derive(Debug)]
pub(crate) struct Charges {
    pub(super) asks: SmallVec<[Ask; 2]>,
    known: Mutex<SmallVec<[(BootId, RequestId); 2]>>,
}

impl Charges {
    /// The check was answered by the charge that this boot made under that name, if it was one of a peer's.
    pub(crate) fn new(asks: SmallVec<[Ask; 2]>, used: Option<(BootId, RequestId)>) -> Self {
        Self {
            asks,
            known: Mutex::new(used.into_iter().collect()),
        }
    }

    /// Whether nobody has told of the charge before: then it goes back.
    pub(super) fn is_first_told(&self, boot: BootId, name: RequestId) -> bool {
        let mut known = self.known.lock();
        let is_first = !known.contains(&(boot, name));
        if is_first {
            known.push((boot, name));
        }
        is_first
    }
}

#[cfg(test)]
mod tests {
    use smallvec::smallvec;
    use tollgate_wire::identity::BootId;

    use super::{Charges, RequestId};

    #[test]
    fn each_charge_goes_back_once_and_the_used_one_never() {
        let id = |number| RequestId { link: 7, number };
        let charges = Charges::new(smallvec![], Some((BootId(1), id(1))));
        assert!(!charges.is_first_told(BootId(1), id(1)));
        // Asked anew, it is another charge of the same owner.
        assert!(charges.is_first_told(BootId(1), id(2)));
        assert!(charges.is_first_told(BootId(2), id(1)));
        assert!(!charges.is_first_told(BootId(2), id(1)));
    }
}
