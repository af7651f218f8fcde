//! Tests of the shared test code in tests/support: the fault proxy, the fake cache, the test
//! network and the DNS server.

mod dns;
mod fake_cache;
mod network;
mod proxy;
