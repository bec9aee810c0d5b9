//! Tests what a student's notebook needs, for `gpun doctor --campus`.

use gpun_proto::pb::CampusFinding;

use super::{Error, service::Service};

impl Service {
    pub(super) async fn check_campus(&self, _user: String) -> Result<Vec<CampusFinding>, Error> {
        Err(Error::internal("this controller cannot check the campus"))
    }
}
