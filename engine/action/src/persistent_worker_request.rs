//! The persistent worker that an action asks for, by the platform properties that Bazel sends.

use crate::ExecError;
use base::settings::platform_names::{
    CANCELLATION_PROPERTY, KEY_PROPERTY, MULTIPLEX_PROPERTY, PROTOCOL_PROPERTY,
};
use proto::reapi::Platform;

/// The persistent worker that an action asks for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PersistentWorkerRequest {
    key: String,
    pub protocol: WorkerProtocol,
    /// Whether the worker understands that a request is cancelled.
    pub supports_cancellation: bool,
    /// Whether the worker runs several actions at once.
    pub supports_multiplex: bool,
}

/// The caller whose persistent workers may run an action. No other caller gets those processes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerOwner {
    /// Empty without authentication.
    pub name: String,
    /// Whether the caller may not store results, so that those of its workers are private.
    pub is_private: bool,
}

/// How requests and responses are encoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkerProtocol {
    /// As protobuf messages, each after its length.
    Proto,
    /// As JSON objects.
    Json,
}

/// The persistent worker that a platform asks for; `None` where it has no key.
///
/// # Errors
/// `Invalid` for a value that Bazel would not send.
pub(crate) fn requested_worker(
    platform: Option<&Platform>,
) -> Result<Option<PersistentWorkerRequest>, ExecError> {
    let mut request = PersistentWorkerRequest {
        key: String::new(),
        protocol: WorkerProtocol::Proto,
        supports_cancellation: false,
        supports_multiplex: false,
    };
    for property in platform.into_iter().flat_map(|platform| &platform.properties) {
        let (name, value) = (property.name.as_str(), property.value.as_str());
        let invalid = |expected: &str| {
            ExecError::Invalid(format!("platform property {name:?} is neither {expected}"))
        };
        let boolean = || match value {
            "1" | "true" => Ok(true),
            "0" | "false" => Ok(false),
            _ => Err(invalid("true nor false")),
        };
        match name {
            KEY_PROPERTY => value.clone_into(&mut request.key),
            PROTOCOL_PROPERTY => {
                request.protocol = match value {
                    "proto" => WorkerProtocol::Proto,
                    "json" => WorkerProtocol::Json,
                    _ => return Err(invalid("proto nor json")),
                };
            }
            CANCELLATION_PROPERTY => request.supports_cancellation = boolean()?,
            MULTIPLEX_PROPERTY => request.supports_multiplex = boolean()?,
            _ => {}
        }
    }
    Ok((!request.key.is_empty()).then_some(request))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::reapi::platform::Property;

    #[test]
    fn only_values_that_bazel_sends_are_accepted() {
        for (name, value, good) in [
            (PROTOCOL_PROPERTY, "proto", true),
            (PROTOCOL_PROPERTY, "json", true),
            (PROTOCOL_PROPERTY, "", false),
            (PROTOCOL_PROPERTY, "JSON", false),
            (CANCELLATION_PROPERTY, "1", true),
            (CANCELLATION_PROPERTY, "yes", false),
            (MULTIPLEX_PROPERTY, "false", true),
        ] {
            let property = Property { name: name.to_owned(), value: value.to_owned() };
            let platform = Platform { properties: vec![property] };
            assert_eq!(requested_worker(Some(&platform)).is_ok(), good, "{name}={value:?}");
            assert_eq!(requested_worker(Some(&platform)).ok().flatten(), None, "there is no key");
        }
        assert_eq!(requested_worker(None).unwrap(), None);
    }
}
