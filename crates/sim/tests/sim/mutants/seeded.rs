//! The mutants of bugs that a seed once found, and that a whole run of some seed must kill.
//!
//! A change to the node changes every trace, so a seed can stop reaching its bug. The test then searches on, and fails
//! with the seed to write here.

use tollgate_cluster::sabotage::{NodeMutant, Sabotage};
use tollgate_sim::shipped::{self, Profile};

use super::Mutant;

/// How many seeds are tried if the listed one no longer kills its mutant. `MUTANT_SEEDS` overrides it.
const SEARCHED: u64 = 10;

#[track_caller]
fn assert_killed<M: Mutant>(mutant: M, profile: Profile, seed: u64) {
    let kills = |seed: &u64| {
        M::SET(Some(mutant));
        let report = shipped::run_profile(*seed, profile);
        M::SET(None);
        !report.is_good() && shipped::run_profile(*seed, profile).is_good()
    };
    #[expect(clippy::disallowed_methods, reason = "a setting of the test run")]
    let searched = std::env::var("MUTANT_SEEDS").map_or(SEARCHED, |it| it.parse().unwrap());
    let killer = (seed..seed + searched).find(kills);
    assert_eq!(killer, Some(seed), "the first seed that kills {mutant:?}");
}

macro_rules! killed {
    ($($test:ident: $mutant:expr, $profile:ident, $seed:literal;)*) => {$(
        #[test]
        #[ignore = "long tier"]
        fn $test() {
            assert_killed($mutant, Profile::$profile, $seed);
        }
    )*};
}

killed! {
    part_beside_its_sum: Sabotage::PartCountsBesideSum, Storm, 0;
    overlapping_sums: Sabotage::OverlappingSumsCount, Storm, 0;
    continuation_under_another_id: Sabotage::ContinuationChangesId, Storm, 0;
    bucket_series_before_its_sum: Sabotage::BucketCountsSumTwice, Storm, 0;
    loss_of_all_that_faults_admitted: Sabotage::FoldKeepsOnlyOldest, Storm, 0;
    unlisted_refunds: Sabotage::UnlistedRefundsApplyTwice, Storm, 0;
    lost_restore: NodeMutant::RestoreLosesCounts, Storm, 0;
    handoff_of_own_counts_only: Sabotage::OnlyOwnCountsHandedOff, Planned, 43;
}
