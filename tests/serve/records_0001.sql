-- The PostgreSQL schema of the first release, without the audit log's triggers.
create table jobs (
    id varchar not null primary key, tenant varchar not null, request_id varchar not null, dedupe_key varchar not null,
    target json not null, request json not null, identity_id varchar, owner varchar, location varchar,
    steps integer not null, start_tag double precision not null, finish_tag double precision not null,
    status varchar not null, progress integer not null, attempt integer not null, fence integer not null,
    created_at double precision not null, started_at double precision, completed_at double precision,
    expires_at double precision, worker varchar, lease_until double precision, cancel_requested boolean not null,
    error_code varchar, error_message varchar, video_uri varchar, video_sha256 varchar, webhook_url varchar,
    constraint status_known check (status in ('queued', 'in_progress', 'completed', 'failed')),
    constraint progress_in_per_cent check (progress between 0 and 100)
);
create index jobs_fair_order on jobs (status, start_tag, created_at, id);
create index jobs_of_tenant on jobs (tenant, created_at, id);
create index jobs_by_age on jobs (created_at, id);
create index jobs_open_of_tenant on jobs (tenant, status, finish_tag);
create index jobs_dedupe on jobs (tenant, dedupe_key, created_at);
create index jobs_of_identity on jobs (identity_id, owner);
create index jobs_completed_at on jobs (completed_at);
create index jobs_expires_at on jobs (expires_at);
create table shares (
    tenant varchar not null primary key, start_tag double precision not null, finish_tag double precision not null
);
create table tenants (
    name varchar not null primary key, key_prefix varchar not null, key_salt bytea not null, key_hash bytea not null,
    admin boolean not null, weight double precision not null, max_open integer not null,
    requests_per_minute integer not null, tokens double precision not null, tokens_at double precision not null,
    constraint weight_positive check (weight > 0)
);
create index ix_tenants_key_prefix on tenants (key_prefix);
create table grants (
    tenant varchar not null, identity_id varchar not null, primary key (tenant, identity_id),
    foreign key(tenant) references tenants (name) on delete cascade
);
create table audit (
    id serial not null primary key, at double precision not null, action varchar not null, tenant varchar,
    request_id varchar, subject varchar not null, detail json not null
);
create index audit_of_subject on audit (subject, id);
create table outbox (
    id varchar not null primary key, job_id varchar not null, url varchar not null, body varchar not null,
    attempts integer not null, due_at double precision not null
);
create index ix_outbox_job_id on outbox (job_id);
create index ix_outbox_due_at on outbox (due_at);
create table alembic_version (version_num varchar(32) not null primary key);
insert into alembic_version values ('0001');
