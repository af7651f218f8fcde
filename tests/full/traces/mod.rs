//! The traces that nodes export: each test has a collector of its own and looks at the spans that
//! it receives. Times are compared within one node only.

mod actions;
mod calls;
mod collector;
mod collector_outages;
mod upstream;
