//! The messages of `envoy-types` are `#[non_exhaustive]`, so no struct expression can build them.

/// Builds a message from the syntax of a struct expression. The other fields have their defaults,
/// or the values of the message after `..`, which is evaluated first.
#[macro_export]
macro_rules! message {
    ($type:path { $($field:ident $(: $value:expr)?),* $(,)? }) => {
        $crate::message!($type { $($field $(: $value)?,)* ..::core::default::Default::default() })
    };
    ($type:path { $($field:ident $(: $value:expr)?,)* ..$base:expr }) => {{
        let mut message: $type = $base;
        $(message.$field = $crate::message!(@value $field $($value)?);)*
        message
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident $value:expr) => { $value };
}
