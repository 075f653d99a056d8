FROM scratch
ADD rootfs.tar /
COPY app /app
COPY version /app/version
EXPOSE 8080
CMD ["/app/start"]
