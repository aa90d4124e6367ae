//! Waits for the response to a request that has been queued.

use tollgate_wire::client::Response;

use crate::{
    error::CheckError,
    shared::{Receiver, Shared},
};

/// The response. If the future is dropped while a response is unread, its permits are released.
pub(crate) async fn response(shared: &Shared, receiver: Receiver) -> Result<Response, CheckError> {
    let mut pending = Pending { shared, receiver };
    (&mut pending.receiver).await.unwrap_or_else(|_dropped| {
        let cause = "the client has shut down".into();
        Err(CheckError::ConnectionLost { cause })
    })
}

struct Pending<'a> {
    shared: &'a Shared,
    receiver: Receiver,
}

impl Drop for Pending<'_> {
    fn drop(&mut self) {
        self.receiver.close();
        if let Ok(Ok(response)) = self.receiver.try_recv() {
            self.shared.discard(&response);
        }
    }
}
