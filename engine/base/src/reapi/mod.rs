//! The rules and terms of the Remote Execution API that nodes and their clients share.

pub mod message;
pub mod output_stream;
pub mod paths;
pub mod requester;
pub mod stages;
