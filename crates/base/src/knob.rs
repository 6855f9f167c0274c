//! Knobs: the budgets, batch sizes and thresholds that change the flow of control in a core.
//!
//! A simulated run is too small to use up a budget of megabytes, so it would never execute the
//! code that continues the work later. As in FoundationDB, the simulator therefore makes a random
//! subset of the knobs tiny. Each core lists its knobs in its `knobs.rs`, with [`knobs!`].
//!
//! The values belong to the thread, since a simulated run has one thread. A server never sets them.
//! Reading a knob is one load from memory.
//!
//! [`knobs!`]: crate::knobs!

/// Gets the name of a knob. Returns `None` for its production value, or else a number that selects
/// one of its tiny values.
pub type Choose<'a> = &'a dyn Fn(&str) -> Option<u64>;

/// Declares a function for each knob that returns its value, and the function `set`.
///
/// ```
/// atoll_base::knobs! {
///     /// The keys that one step deletes.
///     keys_per_step: usize = 1000, tiny [1, 20];
/// }
///
/// assert_eq!(keys_per_step(), 1000);
/// assert_eq!(set(&|_| Some(1)), ["keys_per_step=20"]);
/// assert_eq!(keys_per_step(), 20);
/// assert!(set(&|_| None).is_empty());
/// assert_eq!(keys_per_step(), 1000);
/// ```
#[macro_export]
macro_rules! knobs {
    ($($(#[$doc:meta])* $name:ident: $type:ty = $production:expr, tiny $tiny:expr;)*) => {
        struct Values {
            $($name: std::cell::Cell<$type>,)*
        }

        thread_local! {
            static VALUES: Values =
                const { Values { $($name: std::cell::Cell::new($production),)* } };
        }

        $(
            $(#[$doc])*
            #[inline]
            #[must_use]
            pub fn $name() -> $type {
                VALUES.with(|values| values.$name.get())
            }
        )*

        /// Sets all knobs for this thread. Returns the tiny ones, each as `name=value`.
        pub fn set(choose: $crate::knob::Choose<'_>) -> Vec<String> {
            let mut tiny = Vec::new();
            VALUES.with(|values| {
                $(
                    let value = $crate::knob::tiny(stringify!($name), &$tiny, choose, &mut tiny);
                    values.$name.set(value.unwrap_or($production));
                )*
            });
            tiny
        }
    };
}

/// The tiny value that `choose` selects for a knob, if any. Describes it in `described`.
#[doc(hidden)]
pub fn tiny<T: Copy + std::fmt::Debug>(
    name: &str,
    values: &[T],
    choose: Choose<'_>,
    described: &mut Vec<String>,
) -> Option<T> {
    let value = values[(choose(name)? % values.len() as u64) as usize];
    described.push(format!("{name}={value:?}"));
    Some(value)
}
