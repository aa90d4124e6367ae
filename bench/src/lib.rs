//! HTTP/1.1 and QUIC load generators, used by the benchmarks and by `tollgate bench`.

pub mod load;
