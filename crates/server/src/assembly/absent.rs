//! Stands in for the parts whose Cargo features are off.
//!
//! A stand-in does nothing. That hides no mistake, because the node does not start with any of [`ABSENT_SETTINGS`].

use tollgate_config::AbsentSetting;

pub const ABSENT_SETTINGS: &[AbsentSetting] = &[
    #[cfg(not(feature = "http"))]
    AbsentSetting {
        name: "http",
        feature: "http",
    },
    #[cfg(not(feature = "all-protocols"))]
    AbsentSetting {
        name: "grpc",
        feature: "all-protocols",
    },
    #[cfg(not(feature = "all-protocols"))]
    AbsentSetting {
        name: "envoy",
        feature: "all-protocols",
    },
    #[cfg(not(feature = "all-protocols"))]
    AbsentSetting {
        name: "redis",
        feature: "all-protocols",
    },
    #[cfg(not(feature = "all-protocols"))]
    AbsentSetting {
        name: "quic.http3",
        feature: "all-protocols",
    },
    #[cfg(not(feature = "persistence"))]
    AbsentSetting {
        name: "persistence",
        feature: "persistence",
    },
    #[cfg(not(feature = "events"))]
    AbsentSetting {
        name: "events",
        feature: "events",
    },
    #[cfg(not(feature = "traces"))]
    AbsentSetting {
        name: "traces",
        feature: "traces",
    },
];

#[cfg(not(feature = "http"))]
pub(super) mod http {
    use crate::assembly::{front_ends::FrontEnds, *};

    pub(in crate::assembly) fn start(
        _: &NodeSettings,
        service: &Service,
        _: BoundSockets,
        _: Protocols,
    ) -> Result<FrontEnds, StartError> {
        Ok(FrontEnds::new(0, service.essential_tasks().clone()))
    }
}

#[cfg(not(feature = "all-protocols"))]
pub(super) mod protocols {
    use crate::{
        assembly::{front_ends::FrontEnds, *},
        reload::Watch,
    };

    #[derive(Debug)]
    pub(in crate::assembly) struct Protocols;

    impl Protocols {
        pub(crate) fn load(_: &NodeSettings) -> Result<Self, StartError> {
            Ok(Self)
        }

        pub(crate) fn attach(
            &self,
            _: &NodeSettings,
            _: &Node,
            _: &Service,
            _: &Credentials,
        ) -> Result<Vec<Watch>, StartError> {
            Ok(Vec::new())
        }

        pub(crate) fn start<H>(
            self,
            _: &mut FrontEnds,
            _: &NodeSettings,
            _: &Service,
            _: BoundSockets,
            _: &H,
        ) -> Result<(), StartError> {
            Ok(())
        }
    }
}

#[cfg(not(feature = "persistence"))]
pub(super) mod saved_state {
    use crate::assembly::*;

    pub(crate) fn load(
        _: &NodeSettings,
        _: &NodeConfig,
    ) -> Result<Option<Persistence>, StartError> {
        Ok(None)
    }

    pub(crate) fn check(_: &NodeSettings) -> Result<(), StartError> {
        Ok(())
    }

    pub(crate) fn exists(_: &NodeSettings) -> bool {
        false
    }
}

#[cfg(not(feature = "events"))]
pub(super) mod events {
    use crate::assembly::*;

    #[derive(Debug)]
    pub(crate) enum Sinks {}

    pub(crate) enum Writer {}

    impl Writer {
        pub(crate) fn flush(&self) {}

        pub(crate) fn stop(self) -> std::future::Ready<()> {
            match self {}
        }
    }

    pub(crate) fn check(_: &NodeSettings) -> Result<(), StartError> {
        Ok(())
    }

    pub(crate) fn open(_: &NodeSettings, _: &Arc<History>) -> Result<Option<Sinks>, StartError> {
        Ok(None)
    }

    pub(crate) fn start(sinks: Sinks, _: &Node, _: &Service) -> std::io::Result<Writer> {
        match sinks {}
    }
}

/// `OTEL_*` variables are no error, because they are usually meant for the service itself.
#[cfg(not(feature = "traces"))]
pub(super) mod traces {
    use tokio::sync::mpsc;
    use tollgate_config::NodeSettings;
    use tollgate_limit::NodeId;
    use tollgate_node::Span;

    pub(crate) enum Traces {}

    impl Traces {
        pub(crate) fn start(_: &NodeId, _: &NodeSettings) -> Option<Self> {
            None
        }

        pub(crate) fn sender(&self) -> mpsc::Sender<Span> {
            match *self {}
        }

        pub(crate) fn flush(self) -> std::future::Ready<()> {
            match self {}
        }
    }
}
