// Answers every request on port 8080 with the host's name.
//
// busybox's httpd has a listen backlog of 9 and forks for each request. On a busy machine it then drops the SYNs of the
// test's 72 clients, which looks like a Service that leads nowhere.
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <stdio.h>
#include <sys/socket.h>
#include <unistd.h>

int main(void) {
    char name[256] = "", response[512], request[4096];
    gethostname(name, sizeof name - 1);
    int length = snprintf(response, sizeof response, "HTTP/1.0 200 OK\r\n\r\n%s\n", name);

    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(8080)};
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    // A client that is slow to send its request must not hold up the others.
    setsockopt(listener, IPPROTO_TCP, TCP_DEFER_ACCEPT, &(int){300}, sizeof(int));
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 1024)) return 1;

    for (;;) {
        int client = accept(listener, NULL, NULL);
        if (read(client, request, sizeof request) > 0) send(client, response, length, MSG_NOSIGNAL);
        close(client);
    }
}
