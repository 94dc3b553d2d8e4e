//! Restores a list or a stream that was a [stray key](crate::api::strays), by appending its parts in order.

use super::{Restore, STRAY, unless_overwritten};
use crate::api::conflicts::merge::MergedRow;
use prost::Message;
use rdb_proto::collections::LoadRequest;
use rdb_region::eventual::conflicts::restore_id;
use rdb_region::txn::Records;
use rdb_request::context::RequestContext;
use rdb_request::shard::ShardRef;
use rdb_runtime::error::Error;
use rdb_types::Reason;
use rdb_types::deadlines::is_due;
use rdb_types::element::Element;

impl Restore<'_> {
    pub(super) async fn restore_part(
        &mut self,
        merged: MergedRow,
        part: Element,
    ) -> Result<(), Error> {
        if self.is_conditional() {
            self.skip(&merged, &unless_overwritten(STRAY));
            return Ok(());
        }
        let why = match self.load_part(&merged, &part).await {
            Err(error) if error.reason == Reason::InvalidArgument => {
                Some(format!("{}: rename or delete the key first", error.message))
            }
            loaded => loaded?.map(str::to_owned),
        };
        match why {
            None => self.finish(merged, None),
            Some(why) => {
                self.incomplete.insert(part.owner);
                self.skip(&merged, &why);
            }
        }
        Ok(())
    }

    /// Returns why the part is skipped, if it is.
    async fn load_part(
        &self,
        MergedRow { row, .. }: &MergedRow,
        part: &Element,
    ) -> Result<Option<&'static str>, Error> {
        let snapshot =
            self.router.snapshot(&ShardRef::of(&self.logs.namespace), &self.admitted).await?;
        let obstacles = [
            (is_due(row.expires_at_ms, self.router.cluster_ms()), "it has expired"),
            (
                !snapshot.is_strong(),
                "lists and streams are read-only in an eventual namespace: switch it to strong",
            ),
            (self.incomplete.contains(&part.owner), "an earlier part of its key was skipped"),
        ];
        if let Some((_, why)) = obstacles.into_iter().find(|(applies, _)| *applies) {
            return Ok(Some(why));
        }
        let target = LoadRequest {
            namespace: self.logs.namespace.name.clone(),
            key: part.owner.clone(),
            r#type: part.kind.as_str().to_owned(),
            ..LoadRequest::default()
        };
        let is_new = snapshot.get(&part.owner)?.is_none();
        drop(snapshot);
        let stored = LoadRequest::decode(row.value.clone())
            .map_err(|it| Error::new(Reason::Corruption, it.to_string()))?;
        let context = RequestContext::forwarded(self.admitted.policy.deadline);
        let request_id = restore_id(row).into();
        self.redis
            .load(&context, LoadRequest { elements: stored.elements, request_id, ..target.clone() })
            .await?;
        // This is a load of its own, because a retry must repeat the first one exactly.
        if is_new && row.expires_at_ms != 0 {
            let to_wall_time = self.router.clock_lead().back();
            let expires_at_ms = to_wall_time.signed(row.expires_at_ms.cast_signed());
            self.redis
                .load(&context, LoadRequest { expires_at_ms, has_lifetimes: true, ..target })
                .await?;
        }
        Ok(None)
    }
}
