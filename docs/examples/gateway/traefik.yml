# Traefik as a reverse proxy for Fofoca's gateways. Load this file with Traefik's file provider, and add this host's
# address to `front_ends` of gateway/default. Generate a router and a `site-...` middleware for each site that should be
# created on its first request. The gateway looks up all other sites by host name.

http:
  routers:
    shimoo:
      rule: Host(`shimoo.com.br`)
      middlewares: [visitors, site-shimoo, next-door]
      service: doors
    others:
      rule: PathPrefix(`/`)
      priority: 1
      middlewares: [visitors, next-door]
      service: doors

  middlewares:
    # The gateway trusts this proxy's headers, so first remove any gateway headers that the client sent.
    visitors:
      headers:
        customRequestHeaders:
          X-User: ""
          X-Backend: ""
          X-Application: ""
          X-User-Domains: ""
          X-Homedir: ""
          X-Instance: ""
          X-Memory-Limit: ""
          X-CPU-Limit: ""
          X-Idle-Timeout: ""
          X-Idle-Timout: ""
          X-Realhost: ""
          X-Weight: ""
          X-Min-Instances: ""
          X-Fofoca-Token: ""
          X-Fofoca-Door: ""
          Forwarded: ""
    next-door:                                  # fail over from an unreachable node; a delivered request is not retried
      retry: { attempts: 3 }
    site-shimoo:
      headers:
        customRequestHeaders:
          X-User: shimoo
          X-Backend: b:u:shimoo:1
          X-Application: demo;port=8080

  services:
    doors:
      loadBalancer:
        servers:
          - url: http://10.0.0.1:8650
          - url: http://10.0.0.2:8650
        serversTransport: doors
        responseForwarding: { flushInterval: -1ms }

  serversTransports:
    doors:
      forwardingTimeouts:
        dialTimeout: 2s
        responseHeaderTimeout: 120s             # must exceed gateway.hold_s + gateway.answer_timeout_s
