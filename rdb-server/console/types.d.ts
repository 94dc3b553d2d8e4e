// The parts of the HTTP API that the console reads. 64-bit numbers are strings.

type Child = Node | string | number | null | undefined | false | Child[];
type Attributes = Record<string, string | number | boolean | undefined | ((event: Event) => unknown)>;
type Bytes = Uint8Array<ArrayBuffer>;
type Tone = "good" | "warn" | "bad" | "strong" | "eventual" | "plain";

interface ClusterEvent {
  id: string;
  time_ms: string;
  kind: string;
  severity: string;
  message: string;
}

interface ClusterEvents {
  events: ClusterEvent[];
  omitted: number;
  missing: StoreError[];
}

interface StoreError {
  store_id: number;
  error: string;
}

interface Problem {
  status: number;
  reason: string;
  detail: string;
  outcome?: string;
  field?: string;
  metadata?: Record<string, string>;
}

interface Token {
  name: string;
  grants: string[];
  created_at_ms: string;
  expires_at_ms: string;
  old_secret_until_ms: string;
  client_certificate: boolean;
}

interface TokenChange {
  secret?: string;
  pending_stores: number[];
}

interface Archive {
  archive: string;
  namespace: string;
  through_ms: string;
  every_ms: string;
  lag_ms: string;
  behind: boolean;
}

interface Status {
  cluster_id: string;
  answered_by: number;
  last_backup_ms: string;
  archives: Archive[];
  redis_primary: { store_id: number } | null;
  verdict: "healthy" | "degraded" | "no quorum" | "no space";
  findings: string[];
  notes: string[];
  placement: Placement;
  preferred_zones: string[];
  zones: Zone[];
  stores: Store[];
  regions: Region[];
  namespaces: NamespaceStatus[];
  switches: { namespace: string; to: string }[];
}

interface Zone {
  name: string;
  links: { zone: string; round_trip_us: number | null; lag_ms: string }[];
}

/** The nullable fields are null if the store is unreachable. */
interface Store {
  store_id: number;
  address: string;
  reachable: boolean;
  state: string;
  non_voting: boolean;
  zone: string;
  regions: number;
  leaders: number;
  uptime_ms: string | null;
  disk_free_bytes: string | null;
  disk_total_bytes: string | null;
  disk_full: boolean | null;
  database_bytes: string | null;
  resident_bytes: string | null;
  /** These two are also null if the store or its system does not report them. */
  memory_limit_bytes: string | null;
  cpu_time_ms: string | null;
  round_trip_us: Record<string, number> | null;
  requests: Requests | null;
}

interface Requests {
  reads: string;
  writes: string;
  errors: string;
  latency: { up_to_us: string; count: string }[];
}

interface Region {
  region_id: string;
  leader: number;
  quorum: boolean;
  replicas: { store_id: number; quorum: boolean }[];
  state: string;
  stores: number[];
}

interface Placement {
  paused: boolean;
}

interface RegionPlacement {
  id: string;
  keys: string;
  bytes: string;
  leader: number;
  voters: number[];
  replicas: number | "all";
  namespaces: string[];
  state: string;
  unavailable: number[];
  pending: string[];
  requests: string;
  range?: { start?: string; start_base64?: string; start_hidden?: boolean; end?: string; end_base64?: string; end_hidden?: boolean; position?: number };
  slots?: { first: number; last: number };
}

interface NamespaceStatus {
  name: string;
  mode: string;
  keys: string;
  bytes: string;
  missing_regions: number;
  conflicts: string;
  max_lag_ms: string;
  mismatched_stores: number[];
  replicas: { lag_writes: string | null; lag_ms: string }[] | null;
}

interface Namespace {
  name: string;
  mode: string;
  keys: string;
  bytes: string;
  missing_regions: number;
  replicas: number | "all";
  sharded: boolean;
  slot_shards?: number;
  policies: { durability: string; max_lag_ms: string; ttl_ms: string; conflict_log_bytes: string; atomics: string; reads: string; max_staleness_ms: string; max_unreplicated_ms: string; protect: boolean };
  keyspace_events?: string;
  quota: { max_bytes: string; max_keys: string; max_rate: string; evict: string };
}

interface NamespaceMode {
  mode: string;
  target: string;
  epoch: string;
  state: string;
  mismatch: string;
  given_up: string;
  stores: { store_id: number; declared: string; applied: string; epoch: string; reachable: boolean; mismatched_since_ms: string }[];
}

interface Replication {
  regions: { mode: string; replicas: Replica[] }[];
}

interface Replica {
  store_id: number;
  reachable: boolean;
  last_contact_ms: string;
  lag_writes: string;
  lag_ms: string;
  keys: string;
  conflicts: string;
}

interface Plan {
  would_succeed: boolean;
  obstacles: string[];
  writes_to_exchange: string;
  estimated_write_pause_us: string;
  conflicts: string;
  stops_working: string[];
  starts_working: string[];
  usage: Usage | null;
}

interface Usage {
  impacts: Impact[];
  coverage: string;
}

interface Impact {
  kind: string;
  operations: string;
  effect: string;
  consequence: string;
  count: string;
  tokens: Record<string, string>;
}

interface ModeChange {
  mode: string;
  step: string;
  remaining_writes: string;
  write_pause_us: string;
  waiting_for: number[];
  why: string;
}

interface Pair {
  key?: string;
  key_base64?: string;
  value?: string;
  value_base64?: string;
  /** Absent for a string. */
  value_type?: string;
  elements?: string;
  version: string;
}

type CollectionElement = Partial<Record<
  `${"field" | "value" | "member" | "group" | "consumer"}${"" | "_base64"}` | "kind" | "id" | "score" | "expires_at_ms" | "last_id" | "last_delivered_id" | "entries_added" | "deliveries",
  string
>> & { fields?: CollectionElement[] };

interface CollectionPage {
  type: string;
  count: string;
  version: string;
  change_tag: string;
  /** Only a list has it. */
  first_index?: string;
  expires_at_ms: string;
  elements: CollectionElement[];
  next_cursor: string | null;
  receipt: { mode: string; staleness_bound_ms: string };
}

interface SearchPage {
  matches: { entry: Pair & { expires_at_ms: string }; bytes: string }[];
  examined: string;
  next: string | null;
}

interface FolderListing {
  folders: { prefix?: string; prefix_base64?: string }[];
  entries: (Pair & { expires_at_ms: string })[];
  next: string | null;
  receipt: { staleness_bound_ms: string };
}

interface Changes {
  events: (Pair & { type: string })[];
}

/** A key's value, from the body and the headers of a response. */
interface Stored {
  /** Null if the key does not exist. */
  value: Bytes | null;
  /** "0" if the key does not exist. */
  version: string;
  /** Unlike the version, it also changes when an older write is merged. */
  changeTag: string;
  mode: string;
  /** Milliseconds until it expires; 0 for never. */
  ttlMs: number;
  /** The store had all writes that are older than this. */
  stalenessMs: number;
}

interface Conflict extends Pair {
  id: string;
  deletion: boolean;
  winner_version: string;
  expires_at_ms: string;
  set_aside: boolean;
  reason: string;
  element?: ConflictElement;
}

interface ConflictElement extends Omit<Pair, "version"> {
  type: string;
  name?: string;
  name_base64?: string;
  deletion: boolean;
  current_type: string;
  current_value?: string;
  current_value_base64?: string;
  current_change_tag: string;
}

interface Member {
  store_id: number;
  address: string;
  http_address: string;
  version: string;
  state: string;
  non_voting: boolean;
  reachable: boolean;
  silent_since_ms: string;
  pending: string[];
}

interface NamedRow {
  name: string;
  cells: Child[];
  isUrgent?: boolean;
  /** Sorts before the name. */
  position?: number;
}

/** A store's activity during one interval. The console computes some itself, with numbers. */
interface Sample {
  duration_ms: string | number;
  reads: string | number;
  writes: string | number;
  errors: string | number;
  latency_us: Record<string, string | number>;
  cpu_time_ms?: string | number;
  resident_bytes?: string | number;
}

interface ClusterHistory {
  now_ms: string;
  stores: { store_id: number; samples: (Sample & { time_ms: string })[] }[];
  missing: StoreError[];
}

/** One position on a chart's time axis. */
interface Moment<T = Sample> {
  /** By the browser's clock. */
  at: number;
  /** By store id. */
  samples: Map<number, T>;
}

interface SlowRequest {
  store_id: number;
  id: string;
  started_at_ms: string;
  duration_us: string;
  phases_us: Record<string, string>;
  protocol: string;
  operation: string;
  operations: number;
  namespace: string;
  result: string;
  client_address: string;
  client_name: string;
  token: string;
  key?: string;
  key_base64?: string;
  is_key_truncated?: boolean;
}
