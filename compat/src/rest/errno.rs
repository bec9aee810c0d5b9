//! Slurm's error numbers that the REST interface reports by itself, rather than from a refusal of the controller.

pub(super) const SUCCESS: i32 = 0;
pub(super) const AUTHENTICATION: i32 = 1007;
pub(super) const ACCESS_DENIED: i32 = 2002;
pub(super) const SCRIPT_MISSING: i32 = 2009;
pub(super) const TOO_LONG: i32 = 2012;
pub(super) const INVALID_JOB_ID: i32 = 2017;
pub(super) const INVALID_NODE_NAME: i32 = 2018;
pub(super) const WRITING_TO_FILE: i32 = 2019;
pub(super) const NOT_SUPPORTED: i32 = 2036;
pub(super) const MISSING_WORK_DIR: i32 = 2063;
pub(super) const USER_ID_UNKNOWN: i32 = 2166;
pub(super) const INVALID_SIGNAL_REQUEST: i32 = 2173;
pub(super) const INVALID_QUERY: i32 = 9000;
pub(super) const PATH_NOT_FOUND: i32 = 9200;
pub(super) const CONVERSION_FAILED: i32 = 9202;
pub(super) const INVALID_FLAG: i32 = 9207;
pub(super) const EXPECTED_LIST: i32 = 9208;
pub(super) const EXPECTED_OBJECT: i32 = 9209;
