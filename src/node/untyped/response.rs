//! The response to a command, on its way from the applier to the caller.

use std::any::Any;

use smallbox::space::S16;
use smallbox::{SmallBox, smallbox};

const OTHER_TYPE: &str = "a node has one type of response";

/// A response of any state machine. One of up to 128 bytes needs no allocation,
/// which another thread would have to free.
pub(crate) struct AnyResponse(SmallBox<dyn Any + Send, S16>);

impl AnyResponse {
    #[inline]
    pub(crate) fn new<R: Send + 'static>(response: R) -> Self {
        Self(smallbox!(response))
    }

    pub(crate) fn typed<R: 'static>(&self) -> &R {
        self.0.downcast_ref().expect(OTHER_TYPE)
    }

    #[inline]
    pub(crate) fn into_typed<R: 'static>(self) -> R {
        match self.0.downcast::<R>() {
            Ok(response) => response.into_inner(),
            Err(_) => unreachable!("{OTHER_TYPE}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn a_response_of_any_size_or_alignment_comes_back_and_is_dropped_once() {
        fn check<T: Clone + PartialEq + Send + 'static>(value: T) {
            let owners = Arc::new(());
            let response = || AnyResponse::new((value.clone(), Arc::clone(&owners)));
            let (taken, dropped) = (response(), response());
            assert!(dropped.typed::<(T, Arc<()>)>().0 == value);
            assert!(taken.into_typed::<(T, Arc<()>)>().0 == value);
            assert_eq!(Arc::strong_count(&owners), 2);
            drop(dropped);
            assert_eq!(Arc::strong_count(&owners), 1);
        }
        check(());
        check("text".to_owned());
        check(u128::MAX);
        check([7_u8; 1000]);
    }

    #[test]
    fn a_response_of_the_router_needs_no_allocation() {
        let size = size_of::<crate::router::RouterResponse>();
        assert!(size <= size_of::<S16>(), "{size} bytes");
    }
}
