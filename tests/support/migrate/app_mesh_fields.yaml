# Every field of App Mesh's API, version 2019-01-25. Where fields exclude each other, several resources share them.
- meshName: shop
  spec: {egressFilter: {type: ALLOW_ALL}, serviceDiscovery: {ipPreference: IPv4_ONLY}}
- virtualNodeName: a
  spec:
    serviceDiscovery:
      awsCloudMap: {namespaceName: shop.local, serviceName: a, attributes: [{key: k, value: v}], ipPreference: IPv4_ONLY}
    backendDefaults:
      clientPolicy:
        tls:
          enforce: true
          ports: [1]
          certificate: {file: {certificateChain: c, privateKey: k}}
          validation: {subjectAlternativeNames: {match: {exact: [x]}}, trust: {acm: {certificateAuthorityArns: [x]}}}
    backends:
    - virtualService:
        virtualServiceName: b.shop.local
        clientPolicy: {tls: {certificate: {sds: {secretName: s}}, validation: {trust: {sds: {secretName: s}}}}}
    - virtualService: {virtualServiceName: c.shop.local, clientPolicy: {tls: {validation: {trust: {file: {certificateChain: c}}}}}}
    logging: {accessLog: {file: {path: /dev/stdout, format: {json: [{key: k, value: v}]}}}}
    listeners:
    - portMapping: {port: 1, protocol: http}
      connectionPool: {http: {maxConnections: 1, maxPendingRequests: 1}}
      healthCheck: &check
        {protocol: http, path: /up, port: 9, intervalMillis: 5000, timeoutMillis: 2000, healthyThreshold: 2, unhealthyThreshold: 3}
      outlierDetection:
        {maxServerErrors: 3, maxEjectionPercent: 100, interval: &second {unit: s, value: 1}, baseEjectionDuration: *second}
      timeout: {http: &timeout {perRequest: *second, idle: *second}}
      tls:
        mode: STRICT
        certificate: {acm: {certificateArn: x}}
        validation: {subjectAlternativeNames: {match: {exact: [front]}}, trust: {file: {certificateChain: c}}}
    - portMapping: {port: 2, protocol: http2}
      connectionPool: {http2: {maxRequests: 1}}
      timeout: {http2: *timeout}
      tls: {mode: PERMISSIVE, certificate: &files {file: {certificateChain: c, privateKey: k}}}
    - portMapping: {port: 3, protocol: grpc}
      connectionPool: {grpc: {maxRequests: 1}}
      timeout: {grpc: *timeout}
      tls: {mode: STRICT, certificate: &sds {sds: {secretName: s}}, validation: {trust: *sds}}
- virtualNodeName: b
  spec:
    serviceDiscovery: {dns: {hostname: b.shop.local, responseType: ENDPOINTS, ipPreference: IPv4_ONLY}}
    logging: {accessLog: {file: {path: /dev/stdout, format: {text: t}}}}
    listeners:
    - {portMapping: {port: 4, protocol: tcp}, connectionPool: {tcp: {maxConnections: 1}}, timeout: {tcp: {idle: *second}}}
- {virtualServiceName: a.shop.local, spec: {provider: {virtualRouter: {virtualRouterName: r}}}}
- {virtualServiceName: b.shop.local, spec: {provider: {virtualNode: {virtualNodeName: b}}}}
- {virtualServiceName: c.shop.local, spec: {provider: {virtualNode: {virtualNodeName: a}}}}
- virtualRouterName: r
  spec: {listeners: [{portMapping: {port: 1, protocol: http}}, {portMapping: {port: 3, protocol: grpc}}]}
- routeName: http
  virtualRouterName: r
  spec:
    priority: 2
    httpRoute:
      action: &action {weightedTargets: [{virtualNode: a, port: 1, weight: 1}, {virtualNode: a, port: 2, weight: 3}]}
      timeout: *timeout
      retryPolicy: {maxRetries: 3, perRetryTimeout: *second, httpRetryEvents: [client-error], tcpRetryEvents: [connection-error]}
      match:
        prefix: /a
        port: 1
        method: GET
        scheme: https
        queryParameters: &query [{name: q, match: {exact: v}}]
        headers: &headers
        - {name: a, invert: true, match: {exact: v}}
        - {name: b, match: {prefix: v}}
        - {name: c, match: {suffix: v}}
        - {name: d, match: {regex: v}}
        - {name: e, match: {range: {start: 1, end: 5}}}
- {routeName: exact, virtualRouterName: r, spec: {priority: 1, http2Route: {action: *action, match: {path: {exact: /e}}}}}
- {routeName: regex, virtualRouterName: r, spec: {priority: 0, httpRoute: {action: *action, match: {path: {regex: /r+}}}}}
- routeName: grpc
  virtualRouterName: r
  spec:
    grpcRoute:
      action: *action
      timeout: *timeout
      match: {serviceName: S, methodName: M, port: 3, metadata: *headers}
      retryPolicy:
        maxRetries: 3
        perRetryTimeout: *second
        grpcRetryEvents: [internal]
        httpRetryEvents: [stream-error]
        tcpRetryEvents: [connection-error]
- routeName: tcp
  virtualRouterName: r
  spec: {tcpRoute: {action: {weightedTargets: [{virtualNode: b, weight: 1}]}, match: {port: 4}, timeout: {idle: *second}}}
- virtualGatewayName: front
  spec:
    backendDefaults: {clientPolicy: {tls: {enforce: true, validation: {trust: {file: {certificateChain: c}}}}}}
    logging: {accessLog: {file: {path: /dev/stdout, format: {text: t}}}}
    listeners:
    - portMapping: {port: 443, protocol: http}
      healthCheck: *check
      connectionPool: {http: {maxConnections: 1, maxPendingRequests: 1}}
      tls:
        mode: STRICT
        certificate: {file: {certificateChain: /c, privateKey: /k}}
        validation: {subjectAlternativeNames: {match: {exact: [x]}}, trust: {file: {certificateChain: /ca}}}
    - portMapping: {port: 444, protocol: http2}
      connectionPool: {http2: {maxRequests: 1}}
      tls: {mode: PERMISSIVE, certificate: {sds: {secretName: s}}, validation: {trust: {sds: {secretName: s}}}}
    - portMapping: {port: 445, protocol: grpc}
      connectionPool: {grpc: {maxRequests: 1}}
      tls: {mode: STRICT, certificate: {acm: {certificateArn: x}}}
- virtualGatewayName: side
  spec:
    listeners: &plain [{portMapping: {port: 80, protocol: http}}]
    backendDefaults:
      clientPolicy:
        tls:
          ports: [1]
          certificate: *files
          validation: {subjectAlternativeNames: {match: {exact: [x]}}, trust: {acm: {certificateAuthorityArns: [x]}}}
- virtualGatewayName: back
  spec: {listeners: *plain, backendDefaults: {clientPolicy: {tls: {certificate: *sds, validation: {trust: *sds}}}}}
- gatewayRouteName: prefix
  virtualGatewayName: front
  spec:
    priority: 1
    httpRoute:
      match: {prefix: /p/, port: 443, method: GET, hostname: {exact: h}, headers: *headers, queryParameters: *query}
      action:
        target: &target {virtualService: {virtualServiceName: c.shop.local}, port: 1}
        rewrite: {hostname: &kept {defaultTargetHostname: DISABLED}, prefix: {value: /q/}}
- gatewayRouteName: kept
  virtualGatewayName: front
  spec: {httpRoute: {match: {prefix: /k/}, action: {target: *target, rewrite: {prefix: {defaultPrefix: DISABLED}}}}}
- gatewayRouteName: exact
  virtualGatewayName: front
  spec:
    http2Route: {match: {path: {exact: /e}, hostname: {suffix: h}}, action: {target: *target, rewrite: {path: {exact: /f}}}}
- {gatewayRouteName: regex, virtualGatewayName: front, spec: {httpRoute: {match: {path: {regex: /r+}}, action: {target: *target}}}}
- gatewayRouteName: grpc
  virtualGatewayName: front
  spec:
    grpcRoute:
      match: {serviceName: S, port: 445, hostname: {exact: h}, metadata: *headers}
      action: {target: *target, rewrite: {hostname: *kept}}
