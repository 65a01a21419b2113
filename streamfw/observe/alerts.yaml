# Alert rules for apps of streamfw. Name this file under `rule_files` in prometheus.yml, and adapt the thresholds.
# Each rule combines all processes of a job, so one problem is one alert.
#
# Without staleness markers, as with pushed metrics, a series that has ended keeps its last value for 5 minutes. So
# rules compare values, and those that fire sooner need a recent sample: `and last_over_time(..[119s])`.
groups:
  - name: streamfw
    rules:
      - alert: StreamfwSubscriberGone
        # It also fires for a removed or renamed subscriber. Exclude groups that belong to a single process.
        expr: |
          group by (job, broker, name, group) (max_over_time(streamfw_subscriber_paused[1h]))
          unless group by (job, broker, name, group) (streamfw_subscriber_paused)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "No process of {{ $labels.job }} reports a subscriber of {{ $labels.name }}"
          description: "It ran within the last hour. Check that the processes run and that they are scraped."

      - alert: StreamfwBrokerAway
        # While it is away, the rules about its subscribers and publishes are silent. A server with two names has one
        # alert.
        expr: |
          group by (job, broker) (streamfw_subscriber_in_state{state="away"} == 1
            and last_over_time(streamfw_subscriber_state{state="away"}[119s]))
          unless on (job, broker) (streamfw_broker_alias and on (job, alias_of)
            label_replace(streamfw_subscriber_in_state{state="away"} == 1, "alias_of", "$1", "broker", "(.*)"))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A process of {{ $labels.job }} cannot reach the broker {{ $labels.broker }}"
          description: "It keeps trying, and its health and log have the error. Check the server and the network."

      - alert: StreamfwSourceDown
        expr: |
          min by (job, broker, name, group) (streamfw_source_live and last_over_time(streamfw_source_live[119s])
            unless ignoring (state) streamfw_subscriber_in_state{state="paused"} == 1
            unless streamfw_subscriber_draining == 1) == 0
          unless on (job, broker, name, group) streamfw_source_gap == 1
          unless on (job, broker)
            streamfw_subscriber_in_state{state="away"} == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "A process of {{ $labels.job }} cannot deliver the messages of {{ $labels.name }}"
          description: "The app's health and its log have the reason. Check the broker {{ $labels.broker }}."

      - alert: StreamfwLogGap
        # It looks back, because a process reports nothing while it restarts.
        expr: max by (job, broker, name, group) (max_over_time(streamfw_source_gap[2m])) == 1
        labels: {severity: critical}
        annotations:
          summary: "The group {{ $labels.group }} may have missed changes of {{ $labels.name }}"
          description: "`streamfw postgres slots` has the reason. Repair what depends on them, then accept the gap with --accept."

      - alert: StreamfwSubscriberStuck
        expr: |
          min by (job, broker, name, group) (min_over_time(streamfw_messages_in_flight[10m]) > 0
            and increase(streamfw_messages_acknowledged_total[10m])
              + increase(streamfw_messages_dead_lettered_total[10m])
              + increase(streamfw_messages_dropped_total[10m]) == 0)
          unless on (job, broker)
            streamfw_subscriber_in_state{state="away"} == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "A process of {{ $labels.job }} holds messages of {{ $labels.name }} and finishes none"
          description: "A handler hangs, or a message is retried without end. Set timeout= and attempts=."

      - alert: StreamfwPublishesFail
        expr: |
          sum by (job, broker) (increase(streamfw_publish_errors_total[5m])) > 0
          unless on (job, broker)
            streamfw_subscriber_in_state{state="away"} == 1
        for: 6m
        labels: {severity: critical}
        annotations:
          summary: "The broker {{ $labels.broker }} keeps refusing messages of {{ $labels.job }}"
          description: "The publishers got the errors. Check the broker, and the names and sizes of the messages."

      - alert: StreamfwComponentDown
        expr: min by (job, component) (streamfw_component_live and last_over_time(streamfw_component_live[119s])) == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "The component {{ $labels.component }} of {{ $labels.job }} does not work"
          description: "The app's health has the reason."

      # These look back two minutes, because each attempt changes the state for a moment.
      - alert: StreamfwKeyHeld
        expr: |
          max by (job, broker, name, group) (max_over_time(streamfw_subscriber_in_state{state="held"}[2m])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "A failing message of {{ $labels.name }} in {{ $labels.job }} holds back the later ones of its key"
          description: "`streamfw status` names the key, the message and its error. More workers do not help."

      - alert: StreamfwRetriesLast
        # Like the previous rule, it also fires for an unbroken series of short retries. Exclude such subscribers.
        expr: |
          max by (job, broker, name, group) (max_over_time(streamfw_subscriber_in_state{state="retrying"}[2m])) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Messages of {{ $labels.name }} in {{ $labels.job }} keep waiting for retries"
          description: "`streamfw status` names a message and its error. Mend the cause, or set attempts=."

      - alert: StreamfwHandlerOverdue
        expr: |
          max by (job, broker, name, group) (max_over_time(streamfw_subscriber_in_state{state="overdue"}[2m])) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A handler of {{ $labels.name }} in {{ $labels.job }} runs beyond its timeout and cannot be cancelled"
          description: "The app's health names the message. Set a timeout in the client that it calls, and restart it."

      - alert: StreamfwBacklogOld
        # A process also knows the age of its fetched messages, even where the broker knows no age.
        expr: |
          max by (job, broker, name, group) (streamfw_source_oldest_seconds
            and last_over_time(streamfw_source_oldest_seconds[119s])
            or streamfw_messages_oldest_seconds and last_over_time(streamfw_messages_oldest_seconds[119s])) > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Messages of {{ $labels.name }} wait more than 5 minutes for the group {{ $labels.group }}"
          description: "`streamfw status` with --app and --process names the cause. More workers help only if it is no limit and no held key."

      - alert: StreamfwBacklogGrows
        # For queues whose age is unknown.
        expr: |
          max by (job, broker, name, group) (streamfw_source_waiting unless streamfw_source_oldest_seconds) > 1000
          >= max by (job, broker, name, group) (streamfw_source_waiting offset 10m)
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Over 1,000 messages of {{ $labels.name }} wait for the group {{ $labels.group }}, and it does not catch up"
          description: "`streamfw status` with --app and --process names the cause. More workers help only if it is no limit and no held key."

      - alert: StreamfwLagGrows
        # Each process reports the lag of its own partitions. Those of a shared reader, which also report `leased`, all
        # report the lag of the group.
        expr: |
          (sum by (job, broker, name, group) (streamfw_source_lag unless streamfw_source_leased)
            or max by (job, broker, name, group) (streamfw_source_lag)) > 1000
          >= (sum by (job, broker, name, group) (streamfw_source_lag offset 10m unless streamfw_source_leased offset 10m)
            or max by (job, broker, name, group) (streamfw_source_lag offset 10m))
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The group {{ $labels.group }} is over 1,000 messages behind in {{ $labels.name }}, and does not catch up"
          description: "`streamfw status` with --app and --process names the cause. More workers help only if it is no limit and no held key."

      - alert: StreamfwDeadLetters
        # It misses the dead letters that a process makes between its last scrape and its end.
        # A new process may have dead letters at its first scrape, and these are no increase.
        expr: |
          sum by (job, broker, name, group) (increase(streamfw_messages_dead_lettered_total[15m]) > 0
            or (streamfw_messages_dead_lettered_total > 0
              unless last_over_time(streamfw_messages_dead_lettered_total[1d] offset 15m)))
        labels: {severity: warning}
        annotations:
          summary: "Messages of {{ $labels.name }} have become dead letters in the group {{ $labels.group }}"
          description: "Read their errors with `streamfw dlq list`, mend the cause, and retry them."

      - alert: StreamfwManyRetries
        expr: |
          sum by (job, broker, name, group) (rate(streamfw_messages_retried_total[5m]))
          > 0.25 * sum by (job, broker, name, group) (rate(streamfw_messages_acknowledged_total[5m]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} retries more than one in five deliveries of {{ $labels.name }}"
          description: "The log has the errors. Check the services that the handler calls."

      - alert: StreamfwHandlerTimeouts
        expr: sum by (job, broker, name, group) (increase(streamfw_handler_timeouts_total[5m])) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Handlers of {{ $labels.name }} in {{ $labels.job }} keep exceeding their timeout"
          description: "Check the services that the handler calls, or raise timeout=."

      - alert: StreamfwDeliveriesLost
        expr: sum by (job, broker, name, group) (increase(streamfw_messages_lost_total[5m])) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Processes of {{ $labels.job }} keep losing their claims on messages of {{ $labels.name }}"
          description: "These messages are handled twice. Look for a blocked event loop, rebalances and lost connections."

      - alert: StreamfwSubscriberPaused
        expr: max by (job, broker, name, group) (streamfw_subscriber_paused) == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "A subscriber of {{ $labels.name }} in {{ $labels.job }} has been paused for an hour"
          description: "Resume it, or silence this alert."

      - alert: StreamfwSlotRetainsLog
        # 5 GiB, half of the size at which the app becomes unhealthy.
        expr: max by (job) (streamfw_source_retained_bytes or streamfw_component_retained_bytes) > 5 * 1024^3
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Postgres keeps over 5 GiB of its log for a replication slot that {{ $labels.job }} reads or watches"
          description: "The disk can fill up. Look at `streamfw postgres slots`."
