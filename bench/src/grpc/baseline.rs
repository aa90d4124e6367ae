//! A tonic server that decodes each request and sends a fixed response of the same shape as Tollgate's.
//!
//! It runs tonic's unary handler directly on hyper, without the router and middleware of tonic's transport.

use std::{
    future::{Ready, ready},
    hint::black_box,
    io::{Write as _, stdout},
    net::Ipv4Addr,
    process,
};

use hyper::{server::conn::http2, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;
use tokio::net::TcpListener;
use tollgate_envoy::messages::{Code, Request, Response, Status, Unit};
use tonic::server::{Grpc, UnaryService};
use tonic_prost::ProstCodec;

#[tokio::main(flavor = "current_thread")]
pub(crate) async fn run() -> anyhow::Result<()> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    writeln!(
        stdout(),
        "{}",
        json!({"pid": process::id(), "grpc": listener.local_addr()?})
    )?;
    loop {
        let (stream, _peer) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let service = service_fn(|request| {
            Box::pin(async {
                Ok::<_, !>(Grpc::new(ProstCodec::new()).unary(AlwaysOk, request).await)
            })
        });
        tokio::spawn(
            http2::Builder::new(TokioExecutor::new())
                .auto_date_header(false)
                .serve_connection(TokioIo::new(stream), service),
        );
    }
}

struct AlwaysOk;

impl UnaryService<Request> for AlwaysOk {
    type Response = Response;
    type Future = Ready<tonic::Result<tonic::Response<Response>>>;

    fn call(&mut self, request: tonic::Request<Request>) -> Self::Future {
        black_box(request);
        let (mut response, mut status) = (Response::default(), Status::default());
        let limit = status.current_limit.insert(Default::default());
        (limit.requests_per_unit, limit.unit) = (1_000_000_000, Unit::Hour.into());
        status.limit_remaining = 999_999_999;
        status.duration_until_reset.get_or_insert_default().seconds = 1800;
        status.set_code(Code::Ok);
        response.set_overall_code(Code::Ok);
        response.statuses = vec![status];
        ready(Ok(tonic::Response::new(response)))
    }
}
