package shop;

import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.client.loadbalancer.LoadBalanced;
import org.springframework.context.annotation.Bean;
import org.springframework.web.bind.annotation.GetMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestTemplate;

/** A service that registers itself with Consul's API, and finds other services there. */
@SpringBootApplication
public class Accounting {
    public static void main(String[] arguments) {
        SpringApplication.run(Accounting.class, arguments);
    }

    @Bean
    @LoadBalanced
    RestTemplate client() {
        return new RestTemplate();
    }
}

@RestController
class Endpoints {
    private final RestTemplate client;
    private final String name;

    Endpoints(RestTemplate client, @Value("${spring.application.name}") String name) {
        this.client = client;
        this.name = name;
    }

    @GetMapping("/name")
    String name() {
        return name;
    }

    @GetMapping("/call/{service}")
    String call(@PathVariable String service) {
        return client.getForObject("http://" + service + "/name", String.class);
    }
}
