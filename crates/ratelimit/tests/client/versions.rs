//! The client against a node that supports only protocol version 1.

use tollgate_ratelimit::CallError;

use crate::{
    authority::Authority,
    check, config, connected,
    node::{Behaviour, Node},
};

#[tokio::test]
async fn new_calls_are_unsupported_and_checks_still_work() {
    let authority = Authority::new();
    let node = Node::start(authority.node(), Behaviour::Admit);
    let client = connected(config(&authority, &[&node])).await;
    assert_eq!(client.reserve(&check(1)).await, Err(CallError::Unsupported));
    assert_eq!(
        client.refund(&"id".into()).await,
        Err(CallError::Unsupported)
    );
    assert!(client.check(&check(1)).await.unwrap().is_allowed());
}
