//! Converts the deadlines in messages for the front ends, whose clients use wall time. See [`rdb_types::shift`].

use super::Api;
use futures::StreamExt;
use futures::stream::BoxStream;
use rdb_proto::Shifted;
use rdb_types::Shift;

impl Api {
    /// Turns wall time into cluster time.
    pub(crate) fn clock_lead(&self) -> Shift {
        self.clock.lead()
    }

    /// Converts a response.
    pub(crate) fn in_wall_time<T: Shifted>(&self, response: T) -> T {
        response.shifted(self.clock_lead().back())
    }

    /// Converts the pages of a snapshot, all by the same amount, because the parts of a collection must agree.
    pub(crate) fn pages_in_wall_time<T: Shifted + 'static>(
        &self,
        pages: BoxStream<'static, T>,
    ) -> BoxStream<'static, T> {
        let by = self.clock_lead().back();
        pages.map(move |page| page.shifted(by)).boxed()
    }

    /// Converts a stream that stays open, so that it follows a later correction.
    pub(crate) fn stream_in_wall_time<T: Shifted + 'static>(
        &self,
        items: BoxStream<'static, T>,
    ) -> BoxStream<'static, T> {
        let clock = self.clock.clone();
        items.map(move |item| item.shifted(clock.lead().back())).boxed()
    }
}
