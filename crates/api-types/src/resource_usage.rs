//! Response of `GET /skep/load`. CPU times are cumulative, so clients sample twice to get rates. Sizes are in bytes.

use crate::wire;

wire! {
    pub ResourceUsageResponse {
        nodes: Vec<NodeLoad>,
    }
}

wire! {
    pub NodeLoad {
        #[serde(rename = "ID")]
        id: String,
        hostname: String,
        /// Why the node could not be queried.
        error: Option<String>,
        /// The Unix time of the sample.
        seconds: f64,
        ticks: f64,
        busy_ticks: f64,
        memory: f64,
        memory_limit: f64,
        disk: f64,
        disk_limit: f64,
        containers: Vec<ContainerLoad>,
    }
}

wire! {
    pub ContainerLoad {
        #[serde(rename = "ID")]
        id: String,
        name: String,
        #[serde(rename = "TaskID")]
        task_id: String,
        #[serde(rename = "CPUNanoseconds")]
        cpu_nanoseconds: f64,
        memory: f64,
        memory_limit: f64,
    }
}
