//! Membership calls.

use crate::call::Call;
use crate::client::Client;
use crate::error::ClientError;
use rdb_proto::admin;

impl Client {
    /// Lists the current and former members, with the progress of their changes.
    pub async fn list_members(&self) -> Result<Vec<admin::MemberInfo>, ClientError> {
        let call = Call::read("listing the members", "", None);
        let request = admin::ListMembersRequest::default();
        let listed = self.admin(call, request, |mut client, request| async move {
            client.list_members(request).await
        });
        Ok(listed.await?.members)
    }

    /// Starts to drain and remove a store. It is done when [`Client::list_members`] shows the store as removed.
    pub async fn remove_member(
        &self,
        request: admin::RemoveMemberRequest,
    ) -> Result<admin::RemoveMemberResponse, ClientError> {
        let call = Call::declaration("removing a member", "");
        self.admin(call, request, |mut client, request| async move {
            client.remove_member(request).await
        })
        .await
    }

    /// Starts to promote or demote a store. It is done when [`Client::list_members`] shows nothing pending.
    pub async fn set_member_role(
        &self,
        request: admin::SetMemberRoleRequest,
    ) -> Result<admin::SetMemberRoleResponse, ClientError> {
        let call = Call::declaration("changing a member's role", "");
        self.admin(call, request, |mut client, request| async move {
            client.set_member_role(request).await
        })
        .await
    }
}
