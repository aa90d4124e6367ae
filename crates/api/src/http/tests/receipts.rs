//! Receipts: a response's id records what the check charged.

use tollgate_limit::{ChargedAt, Cost, CostSource, DecidedBy, Receipt};

use super::Tester;
use crate::fakes::{ALLOWED, REFUSED};

/// The fake clock starts at 1 700 000 000.5 and reads 10 s.
const MADE: u64 = 1_700_000_010;

/// Name and cost of each charge.
fn charges(receipt: &Receipt) -> Vec<(&str, u64)> {
    let items = receipt.items.iter();
    items
        .map(|item| (item.limit.as_str(), item.charge.cost.units()))
        .collect()
}

#[tokio::test]
async fn an_id_holds_what_each_limit_charged() {
    let tester = Tester::new();
    let response = tester
        .check("{\"policy\":\"both\",\"attributes\":{\"ip\":\"a\"},\"cost\":3}")
        .await;
    let receipt = tester.open(&response.json()["id"]);
    assert_eq!((receipt.made, receipt.id.boot), (MADE, 0xb007));
    assert_eq!(charges(&receipt), [("burst", 3), ("daily", 3)]);
    assert!(receipt.items.iter().all(|item| item.at == ChargedAt::Owner));
}

#[tokio::test]
async fn an_id_records_the_cost_source_and_where_it_was_charged() {
    let tester = Tester::new();
    tester
        .limiter
        .stub("requests", ALLOWED, DecidedBy::Fallback);
    let body = "{\"policy\":\"llm\",\"attributes\":{\"ip\":\"a\",\"tokens\":350}}";
    let receipt = tester.open(&tester.check(body).await.json()["id"]);
    assert_eq!(charges(&receipt), [("tokens", 350), ("requests", 1)]);
    let source = CostSource::Attribute("tokens".to_owned());
    assert_eq!(receipt.items[0].cost_source, source);
    assert_eq!(receipt.items[1].at, ChargedAt::Local);
}

#[tokio::test]
async fn a_check_that_charged_nothing_has_an_id() {
    let tester = Tester::new();
    tester.limiter.stub("per-key", REFUSED, DecidedBy::Owner);
    for body in [
        "{\"policy\":\"api\",\"attributes\":{\"api_key\":\"k\"}}",
        "{\"policy\":\"api\"}",
        "{\"attributes\":{\"ip\":\"a\"},\"peek\":true}",
    ] {
        let receipt = tester.open(&tester.check(body).await.json()["id"]);
        assert_eq!(charges(&receipt), [], "{body}");
    }
}

#[tokio::test]
async fn every_check_of_a_batch_has_its_own_id() {
    let tester = Tester::new();
    tester.limiter.gate.add_permits(1);
    let far = "{\"policy\":\"later\",\"attributes\":{\"ip\":\"a\"},\"cost\":2}";
    let near = "{\"attributes\":{\"ip\":\"a\"},\"cost\":5}";
    let body = format!("{{\"checks\":[{far},{near}]}}");
    let json = tester.post("/v1/checks", body).await.json();
    let receipts = [0, 1].map(|place| tester.open(&json["results"][place]["id"]));
    assert_eq!(charges(&receipts[0]), [("far", 2)]);
    assert_eq!(charges(&receipts[1]), [("per-ip", 5)]);
    assert_ne!(receipts[0].id, receipts[1].id);
    assert_eq!(receipts[0].items[0].charge.cost, Cost::new(2).unwrap());
}

/// A response with the maximum number of limits outgrows the buffer's usual size.
#[tokio::test]
async fn an_id_of_many_limits_is_not_truncated() {
    let tester = Tester::new();
    let response = tester
        .check("{\"policy\":\"wide\",\"attributes\":{\"ip\":\"a\"}}")
        .await;
    assert_eq!(response.status, 200);
    let receipt = tester.open(&response.json()["id"]);
    assert_eq!(receipt.items.len(), 64);
}
